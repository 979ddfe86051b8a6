//! One connection to a machine, through the system's `ssh`.
//!
//! The remote end holds a lock, and everything runs through it. So an operator who loses the lock can
//! change nothing more, and one who is killed frees it.

use std::{io, path::Path, process::Stdio, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    process::{Child, ChildStdin, ChildStdout, Command},
    task::JoinHandle,
    time::timeout,
};

/// How long a script may run, or a chunk of a file may take. The remote end gives up sooner.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
const CHUNK_BYTES: usize = 1 << 20;
/// Maximum size of a response, and of the errors of `ssh`.
const OUTPUT_BYTES_MAX: u64 = 4 << 20;
/// The exit code of `ssh` when it fails itself.
const SSH_FAILURE: i32 = 255;

/// Dropping it ends the connection.
pub(super) struct Connection {
    ssh: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    /// `None` once the connection has failed.
    errors: Option<JoinHandle<String>>,
}

impl Connection {
    /// Starts to connect. The first request reports a failure.
    pub(super) fn open(host: &str, config: Option<&Path>) -> Result<Self, String> {
        let mut ssh = Command::new("ssh");
        if let Some(config) = config {
            ssh.arg("-F").arg(config);
        }
        // All machines are contacted at once, so none may prompt.
        ssh.args([
            "-T",
            "-oBatchMode=yes",
            "-oConnectTimeout=10",
            "-oServerAliveInterval=10",
            "--",
            host,
        ]);
        ssh.arg(remote_command(include_str!("connection.sh")));
        ssh.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut ssh =
            ssh.spawn().map_err(|error| format!("cannot run ssh: {error}; install it"))?;
        let pipes = ssh.stdin.take().zip(ssh.stdout.take()).zip(ssh.stderr.take());
        let ((input, output), errors) = pipes.expect("all three are piped");
        let errors = tokio::spawn(async move {
            let mut bytes = Vec::new();
            let _ = errors.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes).await;
            String::from_utf8_lossy(&bytes).split_whitespace().collect::<Vec<_>>().join(" ")
        });
        Ok(Self { ssh, input, output: BufReader::new(output), errors: Some(errors) })
    }

    pub(super) fn has_failed(&self) -> bool {
        self.errors.is_none()
    }

    /// Runs `script` as root, in the directory of the uploaded files. Returns its output.
    pub(super) async fn run(&mut self, script: &str) -> Result<String, String> {
        self.upload("run", script.as_bytes()).await
    }

    /// Stores a file until the connection ends.
    pub(super) async fn upload(&mut self, name: &str, bytes: &[u8]) -> Result<String, String> {
        match self.request(name, bytes).await {
            Ok((0, output)) => Ok(output),
            Ok((status, output)) => Err(format!("{} (exit status {status})", output.trim())),
            Err(error) => Err(self.explain(&error).await),
        }
    }

    async fn request(&mut self, name: &str, bytes: &[u8]) -> io::Result<(u64, String)> {
        let header = format!("{} {name}\n", bytes.len());
        for chunk in std::iter::once(header.as_bytes()).chain(bytes.chunks(CHUNK_BYTES)) {
            timeout(STALL_TIMEOUT, self.input.write_all(chunk)).await??;
        }
        timeout(STALL_TIMEOUT, self.response()).await?
    }

    async fn response(&mut self) -> io::Result<(u64, String)> {
        let (mut output, mut bytes) = ((&mut self.output).take(OUTPUT_BYTES_MAX), Vec::new());
        // A login script may print other lines.
        while output.read_until(b'\n', &mut bytes).await? > 0 {
            let Some((status, size)) = parse_header(&std::mem::take(&mut bytes)) else { continue };
            if (&mut output).take(size).read_to_end(&mut bytes).await? as u64 == size {
                return Ok((status, String::from_utf8_lossy(&bytes).into_owned()));
            }
        }
        Err(io::ErrorKind::UnexpectedEof.into())
    }

    /// Ends the connection, and returns why it has failed.
    async fn explain(&mut self, error: &io::Error) -> String {
        let grace = Duration::from_secs(2);
        let code = timeout(grace, self.ssh.wait()).await.ok().and_then(|it| it.ok()?.code());
        let _ = self.ssh.start_kill();
        let errors = timeout(grace, async { self.errors.take()?.await.ok() }).await.ok().flatten();
        let cause = errors.filter(|text| !text.is_empty());
        let cause = cause.unwrap_or_else(|| format!("the SSH connection has failed: {error}"));
        if code != Some(SSH_FAILURE) {
            return cause;
        }
        format!(
            "{}; check that ssh logs in without a prompt, or take a lost machine out of the manifest",
            cause.trim_end_matches('.')
        )
    }
}

/// Returns a command that runs `script` as root. The login shell parses it, and may be fish or csh, so
/// it is one quoted line without quotes, backslashes or `!` inside.
fn remote_command(script: &str) -> String {
    let script = format!("$(echo {} | base64 -d)", STANDARD.encode(script));
    format!(r#"exec sh -c 'exec $([ "$(id -u)" = 0 ] || echo sudo -n) bash -c "{script}"'"#)
}

fn parse_header(line: &[u8]) -> Option<(u64, u64)> {
    let numbers = str::from_utf8(line).ok()?.trim_end().strip_prefix("tripod-apply ")?;
    let (status, size) = numbers.split_once(' ')?;
    status.parse().ok().zip(size.parse().ok())
}

#[cfg(test)]
mod tests {
    #[test]
    fn remote_command_has_nothing_that_login_shells_parse_differently() {
        let command = super::remote_command("echo 'a\\b'!\necho c");
        let quoted = command.strip_prefix("exec sh -c '").and_then(|it| it.strip_suffix('\''));
        assert!(!quoted.unwrap().contains(['\'', '\\', '!', '\n']), "{command}");
    }
}
