//! Reads and rotates container logs. Each line is in CRI format: timestamp, stream, partial-line
//! tag, message.

use std::{
    collections::VecDeque,
    fs,
    io::{self, Read as _},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::Value;
use tokio::{
    io::{AsyncWrite, AsyncWriteExt as _},
    time::sleep,
};
use tripod_kube_api::{meta::text, time};

use crate::{
    AgentContext,
    cri::proto,
    log_files::{attempts, files},
    pod::pod_log_dir,
};

/// Poll interval when following a log.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(200);
/// Attempts to open a log while the runtime reopens it after rotation.
const REOPEN_ATTEMPTS_MAX: u32 = 10;
/// Rotation size and number of files kept. These match the kubelet defaults.
const FILE_BYTES_MAX: u64 = 10 << 20;
const FILES_MAX: usize = 5;
/// Interval between log size checks.
const ROTATE_INTERVAL: Duration = Duration::from_secs(10);

/// Options of a log request.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogOptions {
    follow: bool,
    previous: bool,
    timestamps: bool,
    tail: Option<usize>,
    since_micro: i64,
    limit_bytes: Option<usize>,
}

impl LogOptions {
    pub(crate) fn from_request(request: &Value) -> Self {
        let since = request["sinceSeconds"]
            .as_i64()
            .map(|seconds| crate::client::now().saturating_sub(seconds).saturating_mul(1_000_000));
        let number =
            |field: &str| request[field].as_u64().and_then(|number| usize::try_from(number).ok());
        Self {
            follow: request["follow"] == true,
            previous: request["previous"] == true,
            timestamps: request["timestamps"] == true,
            tail: number("tailLines"),
            since_micro: since
                .or(time::parse_micro(text(request, "sinceTime")))
                .unwrap_or(i64::MIN),
            limit_bytes: number("limitBytes"),
        }
    }

    /// Formats a log line for the client. Returns `None` if it is malformed or too old.
    fn format_line(&self, line: &str) -> Option<String> {
        let mut fields = line.splitn(4, ' ');
        let (timestamp, _, tag, message) =
            (fields.next()?, fields.next()?, fields.next()?, fields.next().unwrap_or(""));
        if self.since_micro != i64::MIN && time::parse_micro(timestamp)? < self.since_micro {
            return None;
        }
        let end = if tag.starts_with('P') { "" } else { "\n" };
        Some(if self.timestamps {
            format!("{timestamp} {message}{end}")
        } else {
            format!("{message}{end}")
        })
    }
}

/// Finds the log of a container.
///
/// # Errors
/// Returns the kubelet's error message if there is no such log.
pub(crate) fn find(
    agent: &AgentContext,
    uid: &str,
    container: &str,
    options: &LogOptions,
) -> Result<(PathBuf, u32), String> {
    let dir = pod_log_dir(agent, uid).join(container);
    let logged_attempts = attempts(&dir);
    let index = if options.previous {
        logged_attempts.len().checked_sub(2)
    } else {
        logged_attempts.len().checked_sub(1)
    };
    match index.and_then(|index| logged_attempts.get(index)) {
        Some(attempt) => Ok((dir, *attempt)),
        None if options.previous => {
            Err(format!("previous terminated container \"{container}\" in pod not found"))
        }
        None => Err(format!("container \"{container}\" is waiting to start: ContainerCreating")),
    }
}

/// Streams a log to `writer`, following it if requested.
pub(crate) async fn send(
    agent: &AgentContext,
    uid: &str,
    container: &str,
    (dir, attempt): (PathBuf, u32),
    options: &LogOptions,
    writer: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    let path = dir.join(format!("{attempt}.log"));
    // Open first, so that the handle stays valid across a concurrent rotation.
    let mut file = open(&path).await?;
    let mut lines = VecDeque::new();
    let mut push_lines = |text: &[u8]| {
        for line in String::from_utf8_lossy(text).lines() {
            lines.extend(options.format_line(line));
            if options.tail.is_some_and(|tail| lines.len() > tail) {
                lines.pop_front();
            }
        }
    };
    for rotated_path in files(&dir, attempt).iter().filter(|rotated_path| **rotated_path != path) {
        push_lines(&fs::read(rotated_path).unwrap_or_default());
    }
    let mut buffer = Vec::new();
    file.read_to_end(&mut buffer)?;
    push_lines(&take_complete_lines(&mut buffer));
    let mut remaining = options.limit_bytes.unwrap_or(usize::MAX);
    write(lines.make_contiguous().concat().as_bytes(), &mut remaining, writer).await?;
    drop(lines);
    if !options.follow || options.previous {
        return Ok(());
    }
    while remaining > 0 {
        // Check before reading, so that output written just before exit is not missed.
        let running = is_running(agent, uid, container, attempt).await;
        let is_rotated = fs::metadata(&path)
            .is_ok_and(|current| file.metadata().is_ok_and(|opened| opened.ino() != current.ino()));
        let length = buffer.len();
        file.read_to_end(&mut buffer)?;
        let grew = buffer.len() > length;
        let output = String::from_utf8_lossy(&take_complete_lines(&mut buffer))
            .lines()
            .filter_map(|line| options.format_line(line))
            .collect::<String>();
        write(output.as_bytes(), &mut remaining, writer).await?;
        if is_rotated && !grew {
            file = open(&path).await?;
        } else if !running && !grew {
            return Ok(());
        } else {
            sleep(FOLLOW_INTERVAL).await;
        }
    }
    Ok(())
}

/// Opens a log, retrying while it is missing just after rotation.
async fn open(path: &Path) -> io::Result<fs::File> {
    for _ in 0..REOPEN_ATTEMPTS_MAX {
        match fs::File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => sleep(FOLLOW_INTERVAL).await,
            result => return result,
        }
    }
    fs::File::open(path)
}

/// Removes and returns all complete lines.
fn take_complete_lines(text: &mut Vec<u8>) -> Vec<u8> {
    let end = text.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
    text.drain(..end).collect()
}

async fn write(
    text: &[u8],
    remaining: &mut usize,
    writer: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    let text = &text[..text.len().min(*remaining)];
    *remaining -= text.len();
    writer.write_all(text).await?;
    writer.flush().await
}

/// Returns whether the container has not exited.
async fn is_running(agent: &AgentContext, uid: &str, container: &str, attempt: u32) -> bool {
    let Ok(response) = agent.runtime.list_containers(proto::ListContainersRequest {}).await else {
        return true;
    };
    response.containers.iter().any(|candidate| {
        let is_match = candidate
            .metadata
            .as_ref()
            .is_some_and(|metadata| metadata.name == container && metadata.attempt == attempt);
        is_match
            && candidate.labels.get(crate::pod::POD_UID_LABEL).is_some_and(|label| label == uid)
            && candidate.state != i32::from(proto::ContainerState::ContainerExited)
    })
}

/// Rotates large logs and deletes old files. Never returns.
pub(crate) async fn rotate(agent: &AgentContext) {
    loop {
        sleep(ROTATE_INTERVAL).await;
        let Ok(response) = agent.runtime.list_containers(proto::ListContainersRequest {}).await
        else {
            continue;
        };
        for container in response.containers {
            let (Some(metadata), Some(uid)) =
                (&container.metadata, container.labels.get(crate::pod::POD_UID_LABEL))
            else {
                continue;
            };
            let dir = pod_log_dir(agent, uid).join(&metadata.name);
            let path = dir.join(format!("{}.log", metadata.attempt));
            if fs::metadata(&path).map_or(0, |stat| stat.len()) < FILE_BYTES_MAX {
                continue;
            }
            let rotated = dir.join(format!(
                "{}.log.{}",
                metadata.attempt,
                time::format(crate::client::now()).replace(':', "")
            ));
            if fs::rename(&path, &rotated).is_ok() {
                let request =
                    proto::ReopenContainerLogRequest { container_id: container.id.clone() };
                if let Err(error) = agent.runtime.reopen_container_log(request).await {
                    tracing::warn!(%error, "failed to reopen container log after rotation");
                }
            }
            let paths = files(&dir, metadata.attempt);
            for rotated_path in paths.iter().take(paths.len().saturating_sub(FILES_MAX)) {
                let _ = fs::remove_file(rotated_path);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn formats_lines_according_to_options() {
        let line = "2026-12-19T00:45:04.123456789Z stdout F hello there";
        assert_eq!(
            LogOptions::from_request(&json!({})).format_line(line).as_deref(),
            Some("hello there\n")
        );
        let options = LogOptions::from_request(&json!({"timestamps": true}));
        assert_eq!(
            options.format_line(line).as_deref(),
            Some("2026-12-19T00:45:04.123456789Z hello there\n")
        );
        assert_eq!(
            LogOptions::from_request(&json!({"sinceTime": "2026-12-19T00:45:05Z"}))
                .format_line(line),
            None
        );
        assert_eq!(
            LogOptions::from_request(&json!({}))
                .format_line("2026-12-19T00:45:04Z stderr P part")
                .as_deref(),
            Some("part")
        );
    }
}
