//! Runs the commands of a runbook as an operator would type them.

use std::{path::PathBuf, process::Command};

use anyhow::{Context as _, Result, ensure};

use crate::binary::{repository, tool_path};

/// A document, and the shell that runs its commands.
pub struct Runbook {
    name: String,
    /// The lines of the `sh` blocks, with continuations joined.
    commands: Vec<String>,
    dir: PathBuf,
    path: String,
    variables: Vec<(String, String)>,
    replacements: Vec<(String, String)>,
}

impl Runbook {
    /// Reads `docs/runbooks/<name>.md`. Commands run in `dir`, with kubectl and the directory of
    /// the `tripod` binary in `PATH`.
    pub fn open(name: &str, tripod: impl Into<PathBuf>, dir: impl Into<PathBuf>) -> Result<Self> {
        let name = format!("docs/runbooks/{name}.md");
        let text = std::fs::read_to_string(repository().join(&name)).context(name.clone())?;
        let blocks = text.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
        let script = blocks.collect::<String>().replace("\\\n", " ");
        let command = |line: &str| {
            let line = line.split(" #").next().unwrap_or(line);
            line.trim().trim_start_matches("sudo ").to_owned()
        };
        let commands = script.lines().map(command).collect();
        let (tripod, kubectl) = (tripod.into(), tool_path("kubectl/bin")?);
        let bin = tripod.parent().context("the binary has no directory")?;
        let path = format!("{}:{}:{}", bin.display(), kubectl.display(), std::env::var("PATH")?);
        let (variables, replacements) = Default::default();
        Ok(Self { name, commands, dir: dir.into(), path, variables, replacements })
    }

    /// Sets an environment variable for all later commands.
    pub fn set(&mut self, name: &str, value: impl ToString) -> &mut Self {
        self.variables.push((name.to_owned(), value.to_string()));
        self
    }

    /// Substitutes the test's value for an example value, such as an address, in all later commands.
    pub fn replace(&mut self, example: &str, value: impl ToString) -> &mut Self {
        self.replacements.push((example.to_owned(), value.to_string()));
        self
    }

    /// Returns the command that equals `prefix`, or else the first that starts with it.
    pub fn find(&self, prefix: &str) -> Result<String> {
        let exact = self.commands.iter().find(|command| *command == prefix);
        let command = exact.or_else(|| self.commands.iter().find(|line| line.starts_with(prefix)));
        let command = command.with_context(|| format!("{} has no command {prefix}", self.name))?;
        let replace = |text: String, (from, to): &(String, String)| text.replace(from, to);
        Ok(self.replacements.iter().fold(command.clone(), replace))
    }

    /// Returns a shell command for any script, in the runbook's environment.
    #[must_use]
    pub fn shell(&self, script: &str) -> Command {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).current_dir(&self.dir).env("PATH", &self.path);
        shell.env("HOME", &self.dir).env("KUBERC", "off").envs(self.variables.iter().cloned());
        shell
    }

    /// Runs any script and returns its stdout. Fails, with all output, unless it exits with 0.
    pub fn sh(&self, script: &str) -> Result<String> {
        let output = self.shell(script).output()?;
        let [stdout, stderr] =
            [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        ensure!(output.status.success(), "{script}: {}\n{stdout}{stderr}", output.status);
        Ok(stdout.into_owned())
    }

    /// Runs the command that [`Self::find`] returns, like [`Self::sh`], and prints its output.
    pub fn run(&self, prefix: &str) -> Result<String> {
        let command = self.find(prefix)?;
        let output = self.sh(&command)?;
        eprint!("$ {command}\n{output}");
        Ok(output)
    }
}
