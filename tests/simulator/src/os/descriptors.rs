//! File descriptors and edge-triggered epoll.

use std::collections::{BTreeMap, BTreeSet};

use super::{Errno, Kernel, ProcessId, ThreadId, disk::InodeId, net::SocketId};

/// Numbers are unique across processes and never reused, because libraries keep some in statics.
pub(super) type Fd = i32;

/// What a descriptor refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Object {
    Poll(usize),
    /// An eventfd, which only serves to wake a poll.
    Waker(Fd),
    /// One end of tokio's signal pipe, which stays empty.
    Inert,
    Socket(SocketId),
    File(InodeId),
}

pub(super) struct Descriptor {
    process: ProcessId,
    pub(super) object: Object,
    pub(super) offset: u64,
    pub(super) holds_lock: bool,
}

#[derive(Default)]
struct Poll {
    changed: BTreeSet<Object>,
    waiter: Option<ThreadId>,
}

#[derive(Default)]
pub(super) struct Descriptors {
    open: BTreeMap<Fd, Descriptor>,
    count: Fd,
    polls: Vec<Poll>,
    /// The poll and token of each object. None is registered twice.
    registrations: BTreeMap<Object, (usize, u64)>,
}

impl Kernel {
    pub(super) fn next_fd(&self) -> Fd {
        self.descriptors.count + 100
    }

    pub(super) fn open_object(&mut self, object: Object) -> Fd {
        let (fd, process) = (self.next_fd(), self.process_id());
        self.descriptors.count += 1;
        self.descriptors
            .open
            .insert(fd, Descriptor { process, object, offset: 0, holds_lock: false });
        if let Object::Socket(socket) = object {
            self.net.sockets[socket].descriptors += 1;
        }
        fd
    }

    pub(super) fn descriptor(&mut self, fd: Fd) -> Result<&mut Descriptor, Errno> {
        self.descriptors.open.get_mut(&fd).ok_or(libc::EBADF)
    }

    pub(super) fn object(&mut self, fd: Fd) -> Result<Object, Errno> {
        Ok(self.descriptor(fd)?.object)
    }

    pub(super) fn close(&mut self, fd: Fd) -> Result<(), Errno> {
        let descriptor = self.descriptors.open.remove(&fd).ok_or(libc::EBADF)?;
        if let Object::Socket(socket) = descriptor.object {
            self.release_socket(socket);
        }
        Ok(())
    }

    pub(super) fn close_all(&mut self, process: ProcessId) {
        let open = self.descriptors.open.iter();
        let own = open.filter(|(_, it)| it.process == process && it.object != Object::Inert);
        for fd in own.map(|(fd, _)| *fd).collect::<Vec<_>>() {
            let _ = self.close(fd);
        }
    }

    /// Takes the exclusive lock of a file without waiting.
    pub(super) fn lock_file(&mut self, fd: Fd) -> Result<(), Errno> {
        let (object, machine) = (self.object(fd)?, self.machine_id());
        let is_held = self.descriptors.open.iter().any(|(other, it)| {
            let is_local = self.processes[it.process].machine == machine;
            *other != fd && it.holds_lock && it.object == object && is_local
        });
        if is_held {
            return Err(libc::EWOULDBLOCK);
        }
        self.descriptor(fd)?.holds_lock = true;
        Ok(())
    }

    pub(super) fn create_poll(&mut self) -> Fd {
        self.descriptors.polls.push(Poll::default());
        self.open_object(Object::Poll(self.descriptors.polls.len() - 1))
    }

    fn poll_id(&mut self, fd: Fd) -> Result<usize, Errno> {
        let Object::Poll(poll) = self.object(fd)? else { return Err(libc::EINVAL) };
        Ok(poll)
    }

    /// Registers `fd` with `token`, or deregisters it.
    pub(super) fn register(&mut self, poll: Fd, fd: Fd, token: Option<u64>) -> Result<(), Errno> {
        let (poll, object) = (self.poll_id(poll)?, self.object(fd)?);
        match token {
            Some(token) => self.descriptors.registrations.insert(object, (poll, token)),
            None => self.descriptors.registrations.remove(&object),
        };
        if matches!(object, Object::Socket(_)) {
            self.notify(object);
        }
        Ok(())
    }

    /// Reports that `object` may have become ready.
    pub(super) fn notify(&mut self, object: Object) {
        let Some((poll, _)) = self.descriptors.registrations.get(&object) else { return };
        let poll = &mut self.descriptors.polls[*poll];
        poll.changed.insert(object);
        if let Some(waiter) = poll.waiter.take() {
            self.wake(waiter);
        }
    }

    /// Fills `events` and returns their number. If there are none and `will_wait`, the next one
    /// wakes the calling thread.
    pub(super) fn take_events(
        &mut self,
        fd: Fd,
        events: &mut [libc::epoll_event],
        will_wait: bool,
    ) -> Result<usize, Errno> {
        let (poll, mut count) = (self.poll_id(fd)?, 0);
        let Descriptors { polls, registrations, .. } = &mut self.descriptors;
        while count < events.len()
            && let Some(object) = polls[poll].changed.pop_first()
        {
            let ready = match object {
                Object::Socket(socket) => self.net.sockets[socket].readiness(),
                _ => libc::EPOLLIN,
            };
            if let Some((_, token)) = registrations.get(&object).filter(|it| it.0 == poll)
                && ready != 0
            {
                events[count] = libc::epoll_event { events: ready as u32, u64: *token };
                count += 1;
            }
        }
        polls[poll].waiter = (count == 0 && will_wait).then_some(self.current);
        Ok(count)
    }
}
