//! Reads and rotates container logs. Each line is in CRI format: timestamp, stream, partial-line
//! tag, message.

use std::{
    fs,
    io::{self, Read, Seek as _},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::Value;
use tokio::{
    io::{AsyncWrite, AsyncWriteExt as _},
    task::yield_now,
    time::sleep,
};
use tripod_kube_api::{meta::text, time};

use crate::{
    AgentContext,
    cri::proto,
    log_files::{attempts, files},
    pod::{object::PodExt as _, pod_log_dir},
};

/// How much of a log one reader holds in memory.
const CHUNK_BYTES: usize = 32 << 10;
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
    /// `is_continued` tracks whether the previous line was partial. A message is not decoded,
    /// because a partial line can end within a character.
    fn format_line(&self, line: &[u8], is_continued: &mut bool) -> Option<Vec<u8>> {
        let mut fields = line.splitn(4, |byte| *byte == b' ');
        let (timestamp, _, tag, message) =
            (fields.next()?, fields.next()?, fields.next()?, fields.next().unwrap_or_default());
        if self.since_micro != i64::MIN
            && time::parse_micro(str::from_utf8(timestamp).ok()?)? < self.since_micro
        {
            return None;
        }
        let was_continued = std::mem::replace(is_continued, tag.starts_with(b"P"));
        let end: &[u8] = if *is_continued { b"" } else { b"\n" };
        Some(if self.timestamps && !was_continued {
            [timestamp, b" ", message, end].concat()
        } else {
            [message, end].concat()
        })
    }
}

/// Returns the attempt that has just exited, if the pod's status says that the container is waiting
/// to be restarted.
fn attempt_before_wait(agent: &AgentContext, uid: &str, container: &str) -> Option<u32> {
    let pods = agent.informers.local_pods();
    let pod = pods.store().iter().find(|pod| pod.uid() == uid).cloned()?;
    let lists = [&pod.status().init_container_statuses, &pod.status().container_statuses];
    let status = lists.into_iter().flatten().flatten().find(|status| status.name == container)?;
    status.state.as_ref()?.waiting.as_ref()?;
    status.last_state.as_ref()?.terminated.as_ref()?;
    status.restart_count.try_into().ok()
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
        let exited = attempt_before_wait(agent, uid, container);
        let index = logged_attempts.iter().position(|attempt| Some(*attempt) == exited);
        index.or(logged_attempts.len().checked_sub(2))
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
    // Open first, so that the handles stay valid across a concurrent rotation.
    let current = open(&path).await?;
    let mut paths = files(&dir, attempt);
    paths.retain(|rotated| *rotated != path && !is_at(&current, rotated));
    let mut files: Vec<_> = paths.iter().filter_map(|path| fs::File::open(path).ok()).collect();
    files.push(current);
    let mut output = Output::new(options, writer);
    let Some(mut file) = output.send_existing(files).await? else { return Ok(()) };
    while options.follow && !options.previous && output.bytes_left > 0 {
        // Check before reading, so that output written just before exit is not missed.
        let running = is_running(agent, uid, container, attempt).await;
        let is_rotated = path.exists() && !is_at(&file, &path);
        let grew = output.copy(&file).await?;
        if is_rotated && !grew {
            file = open(&path).await?;
        } else if !running && !grew {
            break;
        } else {
            sleep(FOLLOW_INTERVAL).await;
        }
    }
    Ok(())
}

fn is_at(file: &fs::File, path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|named| file.metadata().is_ok_and(|it| it.ino() == named.ino()))
}

/// Drops and seeks `files`, which are oldest first, so that `count` complete lines remain.
async fn seek_to_tail(files: &mut Vec<fs::File>, count: usize) -> io::Result<()> {
    let (mut buffer, mut lines_left) = (vec![0; CHUNK_BYTES], count);
    for index in (0..files.len()).rev() {
        let mut end = files[index].metadata()?.len();
        while end > 0 {
            let start = end.saturating_sub(CHUNK_BYTES as u64);
            let chunk = &mut buffer[..usize::try_from(end - start).unwrap_or(CHUNK_BYTES)];
            files[index].read_exact_at(chunk, start)?;
            for offset in (0..chunk.len()).rev().filter(|offset| chunk[*offset] == b'\n') {
                if lines_left == 0 {
                    files[index].seek(io::SeekFrom::Start(start + offset as u64 + 1))?;
                    files.drain(..index);
                    return Ok(());
                }
                lines_left -= 1;
            }
            end = start;
            yield_now().await;
        }
    }
    Ok(())
}

/// Formats a log for one client, a chunk at a time.
struct Output<'a, W> {
    options: &'a LogOptions,
    writer: &'a mut W,
    /// The start of a line whose end has not been read.
    pending: Vec<u8>,
    is_continued: bool,
    bytes_left: usize,
}

impl<'a, W: AsyncWrite + Unpin> Output<'a, W> {
    fn new(options: &'a LogOptions, writer: &'a mut W) -> Self {
        let bytes_left = options.limit_bytes.unwrap_or(usize::MAX);
        Self { options, writer, pending: Vec::new(), is_continued: false, bytes_left }
    }

    /// Sends the requested part of what `files` hold now. Returns the last one, to be followed.
    async fn send_existing(&mut self, mut files: Vec<fs::File>) -> io::Result<Option<fs::File>> {
        if let Some(count) = self.options.tail {
            seek_to_tail(&mut files, count).await?;
        }
        for mut file in &files {
            // A container may write faster than the client reads.
            let length = file.metadata()?.len().saturating_sub(file.stream_position()?);
            self.copy(file.take(length)).await?;
        }
        Ok(files.pop())
    }

    /// Sends the complete lines up to the end of `source`. Returns whether it had any data.
    async fn copy(&mut self, mut source: impl Read) -> io::Result<bool> {
        let mut has_data = false;
        while self.bytes_left > 0
            && source.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut self.pending)? > 0
        {
            has_data = true;
            let end = self.pending.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
            let mut text = Vec::new();
            for line in self.pending[..end].split(|byte| *byte == b'\n') {
                text.extend(
                    self.options.format_line(line, &mut self.is_continued).unwrap_or_default(),
                );
            }
            self.pending.drain(..end);
            text.truncate(self.bytes_left);
            self.bytes_left -= text.len();
            self.writer.write_all(&text).await?;
            // Nothing above waits if all lines are too old.
            yield_now().await;
        }
        self.writer.flush().await?;
        Ok(has_data)
    }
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
            // The runtime reopens only the log of a running container.
            if container.state != i32::from(proto::ContainerState::ContainerRunning)
                || fs::metadata(&path).map_or(0, |stat| stat.len()) < FILE_BYTES_MAX
            {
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
                    if !path.exists() {
                        let _ = fs::rename(&rotated, &path);
                    }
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
        let format = |request, line: &str| {
            let line = LogOptions::from_request(&request).format_line(line.as_bytes(), &mut false);
            line.map(|bytes| String::from_utf8(bytes).unwrap())
        };
        let line = "2026-12-19T00:45:04.123456789Z stdout F hello there";
        assert_eq!(format(json!({}), line).unwrap(), "hello there\n");
        assert_eq!(
            format(json!({"timestamps": true}), line).unwrap(),
            "2026-12-19T00:45:04.123456789Z hello there\n"
        );
        assert_eq!(format(json!({"sinceTime": "2026-12-19T00:45:05Z"}), line), None);
        assert_eq!(format(json!({}), "2026-12-19T00:45:04Z stderr P part").unwrap(), "part");
    }

    /// Lines of many lengths put the boundaries of chunks and files at every part of a line.
    #[tokio::test]
    async fn tail_and_limit_select_the_same_as_on_the_whole_log() {
        let messages: Vec<_> = (0..3000).map(|n| format!("{n}{}\n", "x".repeat(n % 97))).collect();
        let file = |messages: &[String], incomplete: &str| {
            let lines = messages.iter().flat_map(|message| ["1 stdout F ", message]);
            let file = tempfile::tempfile().unwrap();
            file.write_all_at(lines.chain([incomplete]).collect::<String>().as_bytes(), 0).unwrap();
            file
        };
        for tail in [0, 1, 999, 1000, 1001, 2999, 3000, 3001] {
            for limit in [1, 40_000, usize::MAX] {
                let (old, new) = messages.split_at(2000);
                let files = vec![file(old, ""), file(&[], ""), file(new, "1 stdout F cut")];
                let options = json!({ "tailLines": tail, "limitBytes": limit });
                let (options, mut sent) = (LogOptions::from_request(&options), Vec::new());
                Output::new(&options, &mut sent).send_existing(files).await.unwrap();
                let mut expected = messages[3000_usize.saturating_sub(tail)..].concat();
                expected.truncate(limit);
                assert!(sent == expected.as_bytes(), "tail {tail}, limit {limit}");
            }
        }
    }

    #[test]
    fn long_line_is_joined_unchanged() {
        let options = LogOptions::from_request(&json!({"timestamps": true}));
        let mut is_continued = false;
        let lines = [b"1 stdout P caf\xc3".as_slice(), b"2 stdout F \xa9\r", b"3 stdout F x"];
        let output = lines.map(|line| options.format_line(line, &mut is_continued).unwrap());
        assert_eq!(output.concat(), "1 caf\u{e9}\r\n3 x\n".as_bytes());
    }
}
