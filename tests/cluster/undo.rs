//! `tripod diff` and `tripod undo` on plain keys. `tests/compat/restore.rs` runs their runbook.

use std::{
    io::Read as _,
    path::Path,
    process::{Command, Output, Stdio},
};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use tripod_test_support::cluster::{Cluster, Options};

/// A shell whose `tripod` talks to one member.
struct Shell {
    endpoint: String,
    dir: tempfile::TempDir,
}

impl Shell {
    fn new(cluster: &Cluster) -> Result<Self> {
        Ok(Self { endpoint: cluster.members[0].client_url(), dir: tempfile::tempdir()? })
    }

    fn command(&self, script: &str) -> Command {
        let bin = Path::new(env!("CARGO_BIN_EXE_tripod")).with_file_name("");
        let path = format!("{}:/usr/bin:/bin", bin.display());
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir(self.dir.path()).env("PATH", path);
        command.env("ETCDCTL_ENDPOINTS", &self.endpoint).env("ETCDCTL_COMMAND_TIMEOUT", "60s");
        command
    }

    /// Returns stdout and stderr of a script that must exit with `code`.
    fn expect(&self, code: i32, script: &str) -> Result<String> {
        let Output { status, stdout, stderr } = self.command(script).output()?;
        let text = String::from_utf8([stdout, stderr].concat())?;
        ensure!(status.code() == Some(code), "{script}: {status}: {text}");
        Ok(text)
    }

    fn run(&self, script: &str) -> Result<String> {
        self.expect(0, script)
    }

    fn revision(&self) -> Result<i64> {
        let response: Value = serde_json::from_str(&self.run("tripod ctl get none -w json")?)?;
        response["header"]["revision"].as_i64().context("no revision")
    }

    /// Returns the command that a preview prints.
    fn preview(&self, args: &str) -> Result<String> {
        let output = self.run(&format!("tripod undo {args}"))?;
        Ok(output.lines().find(|line| line.contains("--apply")).context(output.clone())?.into())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn undo_refuses_keys_that_changed_since_the_preview() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(1)?).await?;
    let shell = Shell::new(&cluster)?;
    shell.run(r#"for k in a/changed a/deleted a/same b "$(printf 'a/\377')"; do tripod ctl put "$k" 1; done"#)?;
    let then = shell.revision()?;
    shell.run(
        r#"tripod ctl put a/changed 2; tripod ctl del a/deleted; tripod ctl put a/added 2
           tripod ctl put b 2; tripod ctl put a/same 1; tripod ctl del "$(printf 'a/\377')""#,
    )?;
    let diff = shell.run(&format!("tripod diff a/ --revision {then}"))?;
    let want = "added    a/added\nchanged  a/changed\ndeleted  a/deleted\ndeleted  \"a/\\xff\"\n";
    ensure!(diff.starts_with(want), "{diff}");
    let diff = shell.run(&format!("tripod diff a/ --revision {then} --json --values"))?;
    let lines = diff.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
    ensure!(lines[1]["then"]["value"] == "1" && lines[3]["keyBase64"] == "YS//", "{diff}");

    let now = shell.revision()?;
    let apply = shell.preview(&format!("a/ --revision {then}"))?;
    ensure!(shell.revision()? == now, "the preview wrote");
    shell.run("tripod ctl del a/changed; tripod ctl put a/deleted 3; tripod ctl put a/new 3")?;
    let refused = shell.expect(3, &apply)?;
    ensure!(refused.contains("conflict a/changed") && refused.contains("conflict a/deleted"));
    ensure!(shell.revision()? == now + 3, "a refused undo wrote");
    ensure!(shell.run(&format!("{apply} --skip-conflicts"))?.contains("written 2, done 0"));
    let values = "tripod ctl get --prefix '' --print-value-only | tr -d '\\n'";
    ensure!(shell.run(values)? == "33112", "a/deleted, a/new, a/same, a/\\xff and b");

    let apply = shell.preview(&format!("a/ --revision {then} --keep-added"))?;
    ensure!(shell.run(&apply)?.contains("written 2, done 0"));
    ensure!(shell.run(&apply)?.contains("written 0, done 2"));
    ensure!(shell.run(values)? == "113112");
    for command in ["undo -n shpo", "undo typo/", "diff typo/"] {
        let error = shell.expect(1, &format!("tripod {command} --revision {then}"))?;
        ensure!(error.contains("no key matches"), "{error}");
    }
    shell.run(&format!("tripod undo a/same --revision {then}"))?;
    shell.expect(2, "tripod undo a/")?;
    let error = shell.expect(1, "tripod undo a/ --backup latest")?;
    ensure!(error.contains("add --target") && !error.contains("--dir"), "{error}");
    cluster.close()
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_keep_a_live_lease_and_lose_an_expired_one_only_on_request() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(1)?).await?;
    let shell = Shell::new(&cluster)?;
    shell.run(
        "for k in live gone; do tripod ctl lease grant 3600 | cut -d' ' -f2 > $k
         tripod ctl put k/$k 1 --lease $(cat $k); done",
    )?;
    let then = shell.revision()?;
    shell.run("tripod ctl lease revoke $(cat gone); tripod ctl del k/live")?;
    let output = shell.run(&shell.preview(&format!("k/ --revision {then}"))?)?;
    ensure!(output.contains("k/gone  (its lease is gone") && output.contains("written 1"));
    shell.run(&shell.preview(&format!("k/ --revision {then} --detach-leases"))?)?;
    shell.run("tripod ctl lease revoke $(cat live)")?;
    ensure!(shell.run("tripod ctl get --prefix k/")? == "k/gone\n1\n");
    cluster.close()
}

#[tokio::test(flavor = "multi_thread")]
async fn undo_that_stops_midway_continues_when_run_again() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(1)?).await?;
    let shell = Shell::new(&cluster)?;
    let mut http = cluster.members[0].http();
    let mut put_all = |keys: Vec<String>| -> Result<()> {
        keys.chunks(100).try_for_each(|keys| {
            let put = |key: &String| json!({ "request_put": { "key": STANDARD.encode(key) } });
            let puts: Vec<Value> = keys.iter().map(put).collect();
            ensure!(http.post("/v3/kv/txn", &json!({ "success": puts }))?.status == 200);
            Ok(())
        })
    };
    put_all((0..1000).map(|i| format!("k/{i:03}")).collect())?;
    let then = shell.revision()?;
    shell.run("tripod ctl del --prefix k/")?;
    // The check lists these keys. They overfill the pipe, so it cannot end before they are read.
    put_all((0..300).map(|i| format!("k/added/{i:04000}")).collect())?;
    let apply = shell.preview(&format!("k/ --revision {then} --keep-added"))?;
    let mut undo = shell.command(&apply).stdout(Stdio::piped()).spawn()?;
    undo.stdout.as_mut().context("no pipe")?.read_exact(&mut [0])?;
    shell.run("tripod ctl put k/400 mine")?;
    ensure!(undo.wait_with_output()?.status.code() == Some(4));
    ensure!(shell.expect(3, &apply)?.contains("written 0, done 384, conflict 1"));
    ensure!(shell.run(&format!("{apply} --skip-conflicts"))?.contains("written 615"));
    let diff = shell.run(&format!("tripod diff k/ --revision {then}"))?;
    ensure!(diff.starts_with("changed  k/400\n") && diff.contains("changed 1, deleted 0"));
    cluster.close()
}

#[tokio::test(flavor = "multi_thread")]
async fn apply_refuses_anything_but_what_was_previewed() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(1)?).await?;
    let shell = Shell::new(&cluster)?;
    shell.run(
        "tripod ctl put a/k 1; tripod snapshot save 1.db; tripod ctl put a/k 2
         tripod snapshot save 2.db; tripod ctl put a/k 3; tripod ctl put a/added 3",
    )?;
    let now = shell.revision()?;
    let apply = shell.preview("a/ --backup 1.db --keep-added")?;
    for (from, to) in [(" a/", " ''"), (" --keep-added", ""), ("1.db", "2.db"), (" a/", " -n a")] {
        ensure!(shell.expect(1, &apply.replace(from, to))?.contains("is from a preview with"));
    }
    shell.expect(2, &format!("tripod undo --apply {now} --backup 1.db ''"))?;
    ensure!(shell.revision()? == now, "a refused undo wrote");
    ensure!(shell.run(&apply)?.contains("written 1"));
    cluster.close()
}
