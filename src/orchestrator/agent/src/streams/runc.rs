//! Runs commands that read piped input with `runc exec`, where the container belongs to runc.
//!
//! containerd's streaming server is unsafe for them. It cuts off the input of a process that
//! redirects its output, as `sh -c 'cat > file'` does, and still reports success. It also hangs if
//! a process exits while much of its input is unread.
//!
//! Source: <https://github.com/containerd/containerd/issues/12734>.

use std::{io, os::unix::process::ExitStatusExt as _, path::Path, process::Stdio};

use serde_json::json;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _},
    process::{Child, Command},
    sync::mpsc,
};

use super::frames::{CHUNK_BYTES, CLOSE, Frame, STDERR, STDIN, STDOUT, read_frame};

/// Where containerd keeps the state of its containers for runc, by default.
const RUNC_ROOT: &str = "/run/containerd/runc/k8s.io";

/// Starts a command in a container. Returns `None` if runc is missing or does not know it.
pub(super) fn spawn(id: &str, command: &[String]) -> Option<Child> {
    if !Path::new(RUNC_ROOT).join(id).join("state.json").exists() {
        return None;
    }
    let mut runc = Command::new("runc");
    runc.args(["--root", RUNC_ROOT, "exec", id]).args(command).kill_on_drop(true);
    runc.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().ok()
}

/// Relays a command's input and output until it exits, and returns its `Status` object.
pub(super) async fn relay(
    mut child: Child,
    mut client: impl AsyncRead + Unpin,
    frames: &mpsc::Sender<Frame>,
) -> io::Result<Vec<u8>> {
    let (mut stdin, stdout, stderr) =
        (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let input = async {
        while let Ok((channel, payload)) = read_frame(&mut client).await {
            let is_closed = match (channel, &mut stdin) {
                (STDIN, Some(pipe)) => pipe.write_all(&payload).await.is_err(),
                _ => channel == CLOSE,
            };
            if is_closed {
                stdin = None;
            }
        }
    };
    let output = async {
        tokio::join!(child.wait(), pump(stdout, STDOUT, frames), pump(stderr, STDERR, frames)).0
    };
    let status = tokio::select! {
        () = input => return Err(io::ErrorKind::BrokenPipe.into()),
        status = output => status?,
    };
    Ok(exit_status_json(status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1)))
}

/// Forwards process output as frames on `channel`.
async fn pump(reader: Option<impl AsyncRead + Unpin>, channel: u8, frames: &mpsc::Sender<Frame>) {
    let Some(mut reader) = reader else { return };
    let mut chunk = vec![0; CHUNK_BYTES];
    while let Ok(length @ 1..) = reader.read(&mut chunk).await {
        if frames.send((channel, chunk[..length].to_vec())).await.is_err() {
            return;
        }
    }
}

/// Encodes an exit code as a `Status` object.
fn exit_status_json(code: i32) -> Vec<u8> {
    if code == 0 {
        return json!({ "metadata": {}, "status": "Success" }).to_string().into_bytes();
    }
    json!({
        "metadata": {}, "status": "Failure", "reason": "NonZeroExitCode",
        "message": format!("command terminated with non-zero exit code: exit status {code}"),
        "details": { "causes": [{ "reason": "ExitCode", "message": code.to_string() }] },
    })
    .to_string()
    .into_bytes()
}
