//! Logs of containers, as the engine writes them: a time, a stream, a mark for parts of lines, and the text.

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
    Parts,
    cri::proto,
    log_files::{attempts, files},
    pod::logs_of,
};

/// Time between two looks at a log that is followed.
const LOOK: Duration = Duration::from_millis(200);
/// Looks for a log that the engine opens again.
const REOPENED_LOOKS: u32 = 10;
/// Bytes from which a log is put aside, and how many such files stay; as in Kubernetes.
const FILE_BYTES_MAX: u64 = 10 << 20;
const FILES_MAX: usize = 5;
/// Time between two looks whether one has become too long.
const ROTATE: Duration = Duration::from_secs(10);

/// What somebody wants to read.
#[derive(Clone, Debug, Default)]
pub(crate) struct Wish {
    follow: bool,
    previous: bool,
    timestamps: bool,
    tail: Option<usize>,
    since_micro: i64,
    bytes: Option<usize>,
}

impl Wish {
    pub(crate) fn of(request: &Value) -> Self {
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
            bytes: number("limitBytes"),
        }
    }

    /// One line of the file as the reader wants it; none if it is too old.
    fn shown(&self, line: &str) -> Option<String> {
        let mut parts = line.splitn(4, ' ');
        let (moment, _, mark, message) =
            (parts.next()?, parts.next()?, parts.next()?, parts.next().unwrap_or(""));
        if self.since_micro != i64::MIN && time::parse_micro(moment)? < self.since_micro {
            return None;
        }
        let end = if mark.starts_with('P') { "" } else { "\n" };
        Some(if self.timestamps {
            format!("{moment} {message}{end}")
        } else {
            format!("{message}{end}")
        })
    }
}

/// Finds the log of a container.
///
/// # Errors
/// Why there is none, in Kubernetes' words.
pub(crate) fn find(
    parts: &Parts,
    uid: &str,
    container: &str,
    wish: &Wish,
) -> Result<(PathBuf, u32), String> {
    let dir = logs_of(parts, uid).join(container);
    let all = attempts(&dir);
    let place = if wish.previous { all.len().checked_sub(2) } else { all.len().checked_sub(1) };
    match place.and_then(|place| all.get(place)) {
        Some(attempt) => Ok((dir, *attempt)),
        None if wish.previous => {
            Err(format!("previous terminated container \"{container}\" in pod not found"))
        }
        None => Err(format!("container \"{container}\" is waiting to start: ContainerCreating")),
    }
}

/// Writes a log to whoever reads it, and goes on with it if asked to.
pub(crate) async fn send(
    parts: &Parts,
    uid: &str,
    container: &str,
    (dir, attempt): (PathBuf, u32),
    wish: &Wish,
    to: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    let path = dir.join(format!("{attempt}.log"));
    // Opened first: if it is put aside now, it is still the one to go on with.
    let mut last = open(&path).await?;
    let mut lines = VecDeque::new();
    let mut take = |text: &[u8]| {
        for line in String::from_utf8_lossy(text).lines() {
            lines.extend(wish.shown(line));
            if wish.tail.is_some_and(|tail| lines.len() > tail) {
                lines.pop_front();
            }
        }
    };
    for old in files(&dir, attempt).iter().filter(|old| **old != path) {
        take(&fs::read(old).unwrap_or_default());
    }
    let mut rest = Vec::new();
    last.read_to_end(&mut rest)?;
    take(&whole_lines(&mut rest));
    let mut left = wish.bytes.unwrap_or(usize::MAX);
    write(lines.make_contiguous().concat().as_bytes(), &mut left, to).await?;
    drop(lines);
    if !wish.follow || wish.previous {
        return Ok(());
    }
    while left > 0 {
        // Asked before reading: what was written before the end is not missed.
        let runs = runs(parts, uid, container, attempt).await;
        let moved = fs::metadata(&path)
            .is_ok_and(|now| last.metadata().is_ok_and(|own| own.ino() != now.ino()));
        let length = rest.len();
        last.read_to_end(&mut rest)?;
        let grew = rest.len() > length;
        let new = String::from_utf8_lossy(&whole_lines(&mut rest))
            .lines()
            .filter_map(|line| wish.shown(line))
            .collect::<String>();
        write(new.as_bytes(), &mut left, to).await?;
        if moved && !grew {
            last = open(&path).await?;
        } else if !runs && !grew {
            return Ok(());
        } else {
            sleep(LOOK).await;
        }
    }
    Ok(())
}

/// Opens a log; one that was just put aside begins anew in a moment.
async fn open(path: &Path) -> io::Result<fs::File> {
    for _ in 0..REOPENED_LOOKS {
        match fs::File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => sleep(LOOK).await,
            found => return found,
        }
    }
    fs::File::open(path)
}

/// Takes the lines that are complete; the rest stays.
fn whole_lines(text: &mut Vec<u8>) -> Vec<u8> {
    let end = text.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
    text.drain(..end).collect()
}

async fn write(
    text: &[u8],
    left: &mut usize,
    to: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    let text = &text[..text.len().min(*left)];
    *left -= text.len();
    to.write_all(text).await?;
    to.flush().await
}

/// The container has not ended.
async fn runs(parts: &Parts, uid: &str, container: &str, attempt: u32) -> bool {
    let Ok(found) = parts.engine.list_containers(proto::ListContainersRequest {}).await else {
        return true;
    };
    found.containers.iter().any(|one| {
        let is_it = one
            .metadata
            .as_ref()
            .is_some_and(|known| known.name == container && known.attempt == attempt);
        is_it
            && one.labels.get(crate::pod::UID).is_some_and(|known| known == uid)
            && one.state != i32::from(proto::ContainerState::ContainerExited)
    })
}

/// Puts long logs aside, and lets old ones go; never returns.
pub(crate) async fn rotate(parts: &Parts) {
    loop {
        sleep(ROTATE).await;
        let Ok(found) = parts.engine.list_containers(proto::ListContainersRequest {}).await else {
            continue;
        };
        for one in found.containers {
            let (Some(metadata), Some(uid)) = (&one.metadata, one.labels.get(crate::pod::UID))
            else {
                continue;
            };
            let dir = logs_of(parts, uid).join(&metadata.name);
            let path = dir.join(format!("{}.log", metadata.attempt));
            if fs::metadata(&path).map_or(0, |known| known.len()) < FILE_BYTES_MAX {
                continue;
            }
            let aside = dir.join(format!(
                "{}.log.{}",
                metadata.attempt,
                time::format(crate::client::now()).replace(':', "")
            ));
            if fs::rename(&path, &aside).is_ok() {
                let request = proto::ReopenContainerLogRequest { container_id: one.id.clone() };
                if let Err(error) = parts.engine.reopen_container_log(request).await {
                    tracing::warn!(%error, "a log was put aside and not opened again");
                }
            }
            let all = files(&dir, metadata.attempt);
            for old in all.iter().take(all.len().saturating_sub(FILES_MAX)) {
                let _ = fs::remove_file(old);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn lines_are_shown_as_asked() {
        let line = "2026-12-19T00:45:04.123456789Z stdout F hello there";
        assert_eq!(Wish::of(&json!({})).shown(line).as_deref(), Some("hello there\n"));
        let wish = Wish::of(&json!({"timestamps": true}));
        assert_eq!(
            wish.shown(line).as_deref(),
            Some("2026-12-19T00:45:04.123456789Z hello there\n")
        );
        assert_eq!(Wish::of(&json!({"sinceTime": "2026-12-19T00:45:05Z"})).shown(line), None);
        assert_eq!(
            Wish::of(&json!({})).shown("2026-12-19T00:45:04Z stderr P part").as_deref(),
            Some("part")
        );
    }
}
