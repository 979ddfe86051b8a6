//! Socket files: made by who listens there, and removed by him.

use std::{
    fs, io,
    os::unix::{
        fs::{FileTypeExt as _, MetadataExt as _},
        net::UnixListener,
    },
    path::{Path, PathBuf},
};

use socket2::{Domain, SockAddr, Socket, Type};

/// A socket file. Dropped, it is removed, unless another one has taken its place.
#[derive(Debug)]
pub struct UnixSocketGuard {
    path: PathBuf,
    /// Device and number, which no other file has meanwhile.
    file_id: (u64, u64),
}

impl Drop for UnixSocketGuard {
    fn drop(&mut self) {
        if file_id(&self.path).is_ok_and(|current| current == self.file_id) {
            // Whoever starts next replaces what is left.
            let _ = fs::remove_file(&self.path);
        }
    }
}

fn file_id(path: &Path) -> io::Result<(u64, u64)> {
    let metadata = fs::symlink_metadata(path)?;
    Ok((metadata.dev(), metadata.ino()))
}

/// Opens a listener at `path` that does not block. A file that a process before left there is
/// replaced; one that somebody listens at is not, and neither is anything else.
///
/// # Errors
/// `AddrInUse`, `AlreadyExists` for what is no socket, or the system's reason.
pub(crate) fn listen_unix(path: &Path) -> io::Result<(UnixListener, UnixSocketGuard)> {
    match fs::metadata(path) {
        Ok(metadata) if !metadata.file_type().is_socket() => {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        Ok(_) if !is_stale(path)? => return Err(io::ErrorKind::AddrInUse.into()),
        Ok(_) => fs::remove_file(path)?,
        // A link that leads nowhere.
        Err(_) if fs::symlink_metadata(path).is_ok() => {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        Err(_) => {}
    }
    let listener = UnixListener::bind(path)?;
    let file = UnixSocketGuard { path: path.to_owned(), file_id: file_id(path)? };
    listener.set_nonblocking(true)?;
    Ok((listener, file))
}

/// Whether nobody listens at a socket file. A refusal alone says so: who lacks the right to connect, speaks another
/// protocol or finds a long queue has found somebody.
fn is_stale(path: &Path) -> io::Result<bool> {
    let probe = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    probe.set_nonblocking(true)?;
    let result = probe.connect(&SockAddr::unix(path)?);
    Ok(result.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused))
}

/// What to do about a failure.
pub(super) fn hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrInUse => "somebody listens there: stop that, or choose another path",
        io::ErrorKind::AlreadyExists => {
            "something else has this name: move it, or choose another path"
        }
        io::ErrorKind::NotFound => "make its folder first",
        io::ErrorKind::PermissionDenied => {
            "this user may not make it: choose another path, or let him write to the folder"
        }
        io::ErrorKind::InvalidInput => "the path is too long for a socket: choose a shorter one",
        _ => "check the path",
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixDatagram;

    use super::*;

    fn bind_error(path: &Path) -> io::ErrorKind {
        listen_unix(path).unwrap_err().kind()
    }

    #[test]
    fn replaces_only_stale_sockets() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("member.sock");
        let (first, file) = listen_unix(&path).unwrap();
        assert_eq!(bind_error(&path), io::ErrorKind::AddrInUse);
        // A process that was killed removes nothing.
        std::mem::forget(file);
        drop(first);
        let (listener, file) = listen_unix(&path).unwrap();
        drop((listener, file));
        assert!(!path.exists(), "removed at the end");

        let _other = UnixDatagram::bind(&path).unwrap();
        assert_eq!(bind_error(&path), io::ErrorKind::AddrInUse);
        let file = dir.path().join("file");
        fs::write(&file, "data").unwrap();
        assert_eq!(bind_error(&file), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read(&file).unwrap(), b"data");
        let link = dir.path().join("link");
        std::os::unix::fs::symlink("nowhere", &link).unwrap();
        assert_eq!(bind_error(&link), io::ErrorKind::AlreadyExists);
    }

    /// A member that stands still and has a full queue must not hold up whoever asks.
    #[test]
    fn listener_with_full_backlog_is_in_use() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("member.sock");
        let listener = Socket::new(Domain::UNIX, Type::STREAM, None).unwrap();
        listener.bind(&SockAddr::unix(&path).unwrap()).unwrap();
        listener.listen(0).unwrap();
        let _queued = std::os::unix::net::UnixStream::connect(&path).unwrap();
        assert_eq!(bind_error(&path), io::ErrorKind::AddrInUse);
    }

    #[test]
    fn drop_keeps_replaced_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("member.sock");
        let (_listener, file) = listen_unix(&path).unwrap();
        fs::rename(&path, dir.path().join("moved")).unwrap();
        fs::write(&path, "data").unwrap();
        drop(file);
        assert!(path.exists());
    }
}
