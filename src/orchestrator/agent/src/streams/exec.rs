//! Runs commands in containers, and the stream framing shared with attach.

use std::{
    io,
    os::{fd::AsFd as _, unix::process::ExitStatusExt as _},
    process::Stdio,
};

use serde_json::{Value, json};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    process::Command,
    sync::mpsc,
};
use tripod_kube_api::meta::items;

use crate::Stream;

/// Kubernetes stream channels. `CLOSE` signals that another channel was closed.
pub(super) const STDIN: u8 = 0;
pub(super) const STDOUT: u8 = 1;
pub(super) const STDERR: u8 = 2;
pub(super) const STATUS: u8 = 3;
pub(super) const RESIZE: u8 = 4;
pub(super) const CLOSE: u8 = 255;
/// Where containerd keeps the state of its containers for runc.
const RUNC_ROOT: &str = "/run/containerd/runc/k8s.io";
pub(super) const CHUNK_BYTES: usize = 32 << 10;
/// Maximum size of a received frame.
const FRAME_BYTES_MAX: u32 = 8 << 20;
/// Capacity of the outgoing frame queue.
pub(super) const FRAMES_MAX: usize = 16;

pub(super) type Frame = (u8, Vec<u8>);

pub(super) async fn read_frame(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Frame> {
    let channel = reader.read_u8().await?;
    let length = reader.read_u32().await?;
    if length > FRAME_BYTES_MAX {
        return Err(io::Error::other("frame too large"));
    }
    let mut payload = vec![0; length as usize];
    reader.read_exact(&mut payload).await?;
    Ok((channel, payload))
}

pub(super) async fn write_frames(
    mut frames: mpsc::Receiver<Frame>,
    mut writer: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    while let Some((channel, payload)) = frames.recv().await {
        let mut frame = vec![channel];
        frame.extend(u32::try_from(payload.len()).map_err(io::Error::other)?.to_be_bytes());
        frame.extend(payload);
        writer.write_all(&frame).await?;
        writer.flush().await?;
    }
    writer.shutdown().await
}

/// Forwards process output as frames on `channel`.
async fn pump(mut reader: impl AsyncRead + Unpin, channel: u8, frames: mpsc::Sender<Frame>) {
    let mut chunk = vec![0; CHUNK_BYTES];
    // Reading a PTY whose other end is closed fails. Treat that as EOF.
    while let Ok(length @ 1..) = reader.read(&mut chunk).await {
        if frames.send((channel, chunk[..length].to_vec())).await.is_err() {
            return;
        }
    }
}

/// Encodes an exit code as a `Status` object.
pub(super) fn exit_status_json(code: i32) -> Vec<u8> {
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

/// Runs a command in a container, with or without a terminal.
pub(super) async fn run(id: &str, request: &Value, stream: Box<dyn Stream>) -> io::Result<()> {
    let is_tty = request["tty"] == true;
    let mut command = Command::new("runc");
    command.args(["--root", RUNC_ROOT, "exec"]);
    if is_tty {
        command.args(["--tty", "--env", "TERM=xterm"]);
    }
    command.arg(id).args(items(request, "command").filter_map(Value::as_str)).kill_on_drop(true);
    let (from_client, to_client) = tokio::io::split(stream);
    let (frames, outgoing) = mpsc::channel(FRAMES_MAX);
    let writer = tokio::spawn(write_frames(outgoing, to_client));
    let code = if is_tty {
        run_with_tty(command, from_client, &frames).await?
    } else {
        run_with_pipes(command, request["stdin"] == true, from_client, &frames).await?
    };
    let _ = frames.send((STATUS, exit_status_json(code))).await;
    drop(frames);
    writer.await.map_err(io::Error::other)?
}

fn exit_code(status: std::process::ExitStatus) -> i32 {
    status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1)
}

async fn run_with_pipes(
    mut command: Command,
    has_stdin: bool,
    mut reader: impl AsyncRead + Unpin,
    frames: &mpsc::Sender<Frame>,
) -> io::Result<i32> {
    let stdin = if has_stdin { Stdio::piped() } else { Stdio::null() };
    let mut child = command.stdin(stdin).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let mut stdin = child.stdin.take();
    let input = async {
        while let Ok((channel, payload)) = read_frame(&mut reader).await {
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
        let (out, err) = (child.stdout.take(), child.stderr.take());
        let pumps = async {
            if let (Some(out), Some(err)) = (out, err) {
                tokio::join!(pump(out, STDOUT, frames.clone()), pump(err, STDERR, frames.clone()));
            }
        };
        let (status, ()) = tokio::join!(child.wait(), pumps);
        status
    };
    tokio::select! {
        // The client disconnected. Dropping the child kills the command.
        () = input => Err(io::ErrorKind::BrokenPipe.into()),
        status = output => Ok(exit_code(status?)),
    }
}

async fn run_with_tty(
    mut command: Command,
    mut client: impl AsyncRead + Unpin,
    frames: &mpsc::Sender<Frame>,
) -> io::Result<i32> {
    use rustix::pty::{OpenptFlags, grantpt, ioctl_tiocgptpeer, openpt, unlockpt};
    // Without `NOCTTY`, this would become the agent's controlling terminal and its hangup would
    // kill the agent.
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let master = openpt(flags)?;
    grantpt(&master)?;
    unlockpt(&master)?;
    let open = || ioctl_tiocgptpeer(&master, flags).map(Stdio::from);
    let mut child = command.stdin(open()?).stdout(open()?).stderr(open()?).spawn()?;
    // Close our copies of the peer end so that reads stop when the child exits.
    drop(command);
    let control = std::fs::File::from(master);
    let mut writer = tokio::fs::File::from_std(control.try_clone()?);
    let reader = tokio::fs::File::from_std(control.try_clone()?);
    let pid = child.id().and_then(|id| rustix::process::Pid::from_raw(i32::try_from(id).ok()?));
    let input = async {
        while let Ok((channel, payload)) = read_frame(&mut client).await {
            match channel {
                STDIN => {
                    let written = writer.write_all(&payload).await.and(writer.flush().await);
                    if written.is_err() {
                        return;
                    }
                }
                RESIZE => {
                    let size: Value = serde_json::from_slice(&payload).unwrap_or_default();
                    let number = |field: &str| {
                        size[field]
                            .as_u64()
                            .and_then(|number| u16::try_from(number).ok())
                            .unwrap_or(0)
                    };
                    let size = rustix::termios::Winsize {
                        ws_row: number("Height"),
                        ws_col: number("Width"),
                        ws_xpixel: 0,
                        ws_ypixel: 0,
                    };
                    let _ = rustix::termios::tcsetwinsize(control.as_fd(), size);
                    if let Some(pid) = pid {
                        let _ = rustix::process::kill_process(pid, rustix::process::Signal::WINCH);
                    }
                }
                // On a terminal, EOF is Ctrl-D.
                CLOSE => drop(writer.write_all(&[4]).await.and(writer.flush().await)),
                _ => {}
            }
        }
    };
    let output = async {
        let (status, ()) = tokio::join!(child.wait(), pump(reader, STDOUT, frames.clone()));
        status
    };
    tokio::select! {
        () = input => Err(io::ErrorKind::BrokenPipe.into()),
        status = output => Ok(exit_code(status?)),
    }
}
