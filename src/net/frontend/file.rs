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
pub struct SocketFile {
    path: PathBuf,
    /// Device and number, which no other file has meanwhile.
    identity: (u64, u64),
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if identity(&self.path).is_ok_and(|now| now == self.identity) {
            // Whoever starts next replaces what is left.
            let _ = fs::remove_file(&self.path);
        }
    }
}

fn identity(path: &Path) -> io::Result<(u64, u64)> {
    let file = fs::symlink_metadata(path)?;
    Ok((file.dev(), file.ino()))
}

/// Opens a listener at `path` that does not block. A file that a process before left there is
/// replaced; one that somebody listens at is not, and neither is anything else.
///
/// # Errors
/// `AddrInUse`, `AlreadyExists` for what is no socket, or the system's reason.
pub(crate) fn listen_at_file(path: &Path) -> io::Result<(UnixListener, SocketFile)> {
    match fs::metadata(path) {
        Ok(file) if !file.file_type().is_socket() => {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        Ok(_) if !is_left_behind(path)? => return Err(io::ErrorKind::AddrInUse.into()),
        Ok(_) => fs::remove_file(path)?,
        // A link that leads nowhere.
        Err(_) if fs::symlink_metadata(path).is_ok() => {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        Err(_) => {}
    }
    let listener = UnixListener::bind(path)?;
    let file = SocketFile { path: path.to_owned(), identity: identity(path)? };
    listener.set_nonblocking(true)?;
    Ok((listener, file))
}

/// Whether nobody listens at a socket file. A refusal alone says so: who lacks the right to connect, speaks another
/// protocol or finds a long queue has found somebody.
fn is_left_behind(path: &Path) -> io::Result<bool> {
    let probe = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    probe.set_nonblocking(true)?;
    let answer = probe.connect(&SockAddr::unix(path)?);
    Ok(answer.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused))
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

    fn refusal(path: &Path) -> io::ErrorKind {
        listen_at_file(path).unwrap_err().kind()
    }

    #[test]
    fn a_socket_file_left_behind_is_replaced_and_nothing_else_is() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("member.sock");
        let (first, file) = listen_at_file(&path).unwrap();
        assert_eq!(refusal(&path), io::ErrorKind::AddrInUse);
        // A process that was killed removes nothing.
        std::mem::forget(file);
        drop(first);
        let (listener, file) = listen_at_file(&path).unwrap();
        drop((listener, file));
        assert!(!path.exists(), "removed at the end");

        let _other = UnixDatagram::bind(&path).unwrap();
        assert_eq!(refusal(&path), io::ErrorKind::AddrInUse);
        let file = dir.path().join("file");
        fs::write(&file, "data").unwrap();
        assert_eq!(refusal(&file), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read(&file).unwrap(), b"data");
        let link = dir.path().join("link");
        std::os::unix::fs::symlink("nowhere", &link).unwrap();
        assert_eq!(refusal(&link), io::ErrorKind::AlreadyExists);
    }

    /// A member that stands still and has a full queue must not hold up whoever asks.
    #[test]
    fn a_listener_that_takes_nobody_is_there_all_the_same() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("member.sock");
        let listener = Socket::new(Domain::UNIX, Type::STREAM, None).unwrap();
        listener.bind(&SockAddr::unix(&path).unwrap()).unwrap();
        listener.listen(0).unwrap();
        let _waits = std::os::unix::net::UnixStream::connect(&path).unwrap();
        assert_eq!(refusal(&path), io::ErrorKind::AddrInUse);
    }

    #[test]
    fn a_file_that_took_the_place_of_another_stays() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("member.sock");
        let (_listener, file) = listen_at_file(&path).unwrap();
        fs::rename(&path, dir.path().join("moved")).unwrap();
        fs::write(&path, "data").unwrap();
        drop(file);
        assert!(path.exists());
    }
}
