//! Unix socket listeners and cleanup of their paths.

use std::{
    fs, io,
    os::unix::{
        fs::{FileTypeExt as _, MetadataExt as _},
        net::UnixListener,
    },
    path::{Path, PathBuf},
};

use socket2::{Domain, SockAddr, Socket, Type};

/// Unlinks a Unix socket on drop, unless the path now refers to a different file.
#[derive(Debug)]
pub struct UnixSocketGuard {
    path: PathBuf,
    /// Device and inode number.
    file_id: (u64, u64),
}

impl Drop for UnixSocketGuard {
    fn drop(&mut self) {
        if file_id(&self.path).is_ok_and(|current| current == self.file_id) {
            // Best effort: the next start replaces a stale socket.
            let _ = fs::remove_file(&self.path);
        }
    }
}

fn file_id(path: &Path) -> io::Result<(u64, u64)> {
    let metadata = fs::symlink_metadata(path)?;
    Ok((metadata.dev(), metadata.ino()))
}

/// Binds a non-blocking listener at `path`. Replaces a stale socket, but never a socket in use or
/// any other kind of file.
///
/// # Errors
/// `AddrInUse` if the socket is in use, `AlreadyExists` if the path is not a socket, or the
/// underlying I/O error.
pub fn listen_unix(path: &Path) -> io::Result<(UnixListener, UnixSocketGuard)> {
    match fs::metadata(path) {
        Ok(metadata) if !metadata.file_type().is_socket() => {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        Ok(_) if !is_stale(path)? => return Err(io::ErrorKind::AddrInUse.into()),
        Ok(_) => fs::remove_file(path)?,
        // A dangling symlink.
        Err(_) if fs::symlink_metadata(path).is_ok() => {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        Err(_) => {}
    }
    let listener = UnixListener::bind(path)?;
    let guard = UnixSocketGuard { path: path.to_owned(), file_id: file_id(path)? };
    listener.set_nonblocking(true)?;
    Ok((listener, guard))
}

/// Returns whether the socket has no listener. Only `ECONNREFUSED` proves this: a permission error,
/// a different socket type or a full backlog all count as in use.
fn is_stale(path: &Path) -> io::Result<bool> {
    let probe = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    probe.set_nonblocking(true)?;
    let result = probe.connect(&SockAddr::unix(path)?);
    Ok(result.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused))
}

/// Returns a suggested fix for a bind error.
pub(super) fn hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrInUse => {
            "another process is listening on it: stop that process or choose another path"
        }
        io::ErrorKind::AlreadyExists => {
            "the path exists and is not a socket: move it or choose another path"
        }
        io::ErrorKind::NotFound => "create the parent directory first",
        io::ErrorKind::PermissionDenied => {
            "permission denied: make the directory writable or choose another path"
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
        let (first, guard) = listen_unix(&path).unwrap();
        assert_eq!(bind_error(&path), io::ErrorKind::AddrInUse);
        // Simulate a killed process, which leaves its socket behind.
        std::mem::forget(guard);
        drop(first);
        let (listener, guard) = listen_unix(&path).unwrap();
        drop((listener, guard));
        assert!(!path.exists(), "socket should be removed on drop");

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

    /// The probe must not block on a stalled listener with a full backlog.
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
        let (_listener, guard) = listen_unix(&path).unwrap();
        fs::rename(&path, dir.path().join("moved")).unwrap();
        fs::write(&path, "data").unwrap();
        drop(guard);
        assert!(path.exists());
    }
}
