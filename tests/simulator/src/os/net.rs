//! TCP over IPv4, as its users see it: ordered bytes, buffers, retransmission delays and timeouts.
//!
//! A connection sends one segment at a time, so connections share a narrow link evenly.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::{Ipv4Addr, SocketAddrV4},
};

use super::{
    Errno, Kernel, MILLISECOND, MachineId, Machines, SECOND, Time,
    descriptors::{Fd, Object},
};

const SEGMENT_BYTES: usize = 16 << 10;
/// The most that passes a [`LinkFaultKind::BlackHole`].
const SMALL_PACKET_BYTES: usize = 1_400;
const SEND_BUFFER_BYTES: usize = 2 << 20;
const RECEIVE_BUFFER_BYTES: usize = 2 << 20;
/// What a sender transmits while no acknowledgment reaches it.
const CONGESTION_WINDOW_BYTES: usize = 64 << 10;
/// The first retransmission timeout. It doubles up to the second one.
const RETRANSMISSION: (Time, Time) = (200 * MILLISECOND, 12_800 * MILLISECOND);

pub(super) type SocketId = usize;

/// A condition of the links from any of some machines to any of some others.
#[derive(Clone, Debug)]
pub(crate) struct LinkFault {
    pub(crate) from: Machines,
    pub(crate) to: Machines,
    pub(crate) kind: LinkFaultKind,
    /// The key in [`Kernel::effects`].
    pub(crate) effect: &'static str,
    /// When a narrow link has sent what is queued.
    pub(crate) free_at: Time,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LinkFaultKind {
    Down,
    /// Attempts to connect to this port get no response.
    Blocked(u16),
    /// Full packets to this port are lost, as on a path with a smaller MTU that filters ICMP.
    BlackHole(u16),
    /// Each segment takes longer by the first time, plus up to the second.
    Delay(Time, Time),
    /// This percentage of transmissions is lost.
    Loss(usize),
    /// This percentage of segments resets its connection.
    Resets(usize),
    /// A proxy resets each connection once it is this old.
    Lifetime(Time),
    /// All the links together carry this many bytes per second.
    Narrow(u64),
}

#[derive(Default)]
pub(crate) struct Network {
    /// The one-way latency between any two machines.
    pub(crate) latency: Vec<Vec<Time>>,
    pub(crate) faults: BTreeMap<(usize, usize), LinkFault>,
    /// Connection attempts so far.
    pub(crate) connects: u64,
    pub(super) sockets: Vec<Socket>,
    listeners: BTreeMap<(MachineId, u16), SocketId>,
    /// Connections that can time out.
    connected: BTreeSet<SocketId>,
    is_sweeping: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    New,
    Listening,
    Connecting,
    Connected(SocketId),
    /// It was reset, has timed out or was refused, or its machine has lost power.
    Broken,
}

pub(super) struct Socket {
    machine: MachineId,
    state: State,
    pub(super) descriptors: u32,
    pub(super) local: SocketAddrV4,
    pub(super) remote: Option<SocketAddrV4>,
    pub(super) error: Option<Errno>,
    /// The values of `setsockopt`, by level and name.
    pub(super) options: BTreeMap<(i32, i32), i32>,
    backlog: VecDeque<SocketId>,
    inbox: VecDeque<u8>,
    outbox: VecDeque<u8>,
    is_closed: bool,
    is_shut_down: bool,
    has_sent_end: bool,
    has_received_end: bool,
    is_transmitting: bool,
    in_flight: usize,
    unacknowledged: usize,
    connected_at: Time,
    last_arrival: Time,
    retransmission: Time,
    /// Since when sent data has not been acknowledged.
    stalled_since: Option<Time>,
    /// Since when keepalive probes would have failed.
    silent_since: Option<Time>,
}

pub(super) enum Event {
    Syn(SocketId),
    Established(SocketId, SocketId),
    Transmit(SocketId),
    /// A segment from a socket. An empty one ends the stream.
    Arrival {
        from: SocketId,
        to: SocketId,
        bytes: Vec<u8>,
    },
    Fail(SocketId, Errno),
    Sweep,
}

impl Socket {
    pub(super) fn readiness(&self) -> i32 {
        use libc::{EPOLLERR, EPOLLHUP, EPOLLIN, EPOLLOUT, EPOLLRDHUP};
        let flag = |is_set: bool, flags: i32| if is_set { flags } else { 0 };
        match self.state {
            State::New | State::Connecting => 0,
            State::Listening => flag(!self.backlog.is_empty(), EPOLLIN),
            State::Connected(_) => {
                flag(!self.inbox.is_empty(), EPOLLIN)
                    | flag(self.has_received_end, EPOLLIN | EPOLLRDHUP)
                    | flag(self.outbox.len() < SEND_BUFFER_BYTES, EPOLLOUT)
            }
            State::Broken => {
                EPOLLIN | EPOLLOUT | EPOLLHUP | EPOLLRDHUP | flag(self.error.is_some(), EPOLLERR)
            }
        }
    }

    pub(super) fn unsent_bytes(&self) -> usize {
        self.outbox.len()
    }

    fn option(&self, level: i32, name: i32) -> Option<Time> {
        self.options.get(&(level, name)).map(|value| *value as Time).filter(|value| *value > 0)
    }

    fn has_timed_out(&self, now: Time) -> bool {
        let tcp = |name| self.option(libc::IPPROTO_TCP, name);
        let user_timeout = tcp(libc::TCP_USER_TIMEOUT).map(|ms| ms * MILLISECOND);
        let keepalive = self.option(libc::SOL_SOCKET, libc::SO_KEEPALIVE).map(|_| {
            let probes =
                tcp(libc::TCP_KEEPINTVL).unwrap_or(75) * tcp(libc::TCP_KEEPCNT).unwrap_or(9);
            user_timeout.unwrap_or((tcp(libc::TCP_KEEPIDLE).unwrap_or(7_200) + probes) * SECOND)
        });
        let is_over = |since: Option<Time>, limit: Option<Time>| {
            since.zip(limit).is_some_and(|(since, limit)| now - since >= limit)
        };
        is_over(self.stalled_since, user_timeout) || is_over(self.silent_since, keepalive)
    }
}

impl Kernel {
    pub(super) fn socket_id(&mut self, fd: Fd) -> Result<SocketId, Errno> {
        let Object::Socket(socket) = self.object(fd)? else { return Err(libc::ENOTSOCK) };
        Ok(socket)
    }

    pub(super) fn socket(&mut self, fd: Fd) -> Result<&mut Socket, Errno> {
        let socket = self.socket_id(fd)?;
        Ok(&mut self.net.sockets[socket])
    }

    pub(super) fn create_socket(&mut self, machine: MachineId) -> SocketId {
        let port = 32_768 + (self.net.sockets.len() % 28_000) as u16;
        self.net.sockets.push(Socket {
            machine,
            state: State::New,
            descriptors: 0,
            local: SocketAddrV4::new(self.machines[machine].address, port),
            remote: None,
            error: None,
            options: BTreeMap::new(),
            backlog: VecDeque::new(),
            inbox: VecDeque::new(),
            outbox: VecDeque::new(),
            is_closed: false,
            is_shut_down: false,
            has_sent_end: false,
            has_received_end: false,
            is_transmitting: false,
            in_flight: 0,
            unacknowledged: 0,
            last_arrival: 0,
            retransmission: 0,
            stalled_since: None,
            silent_since: None,
            connected_at: 0,
        });
        self.net.sockets.len() - 1
    }

    pub(super) fn bind(&mut self, fd: Fd, address: SocketAddrV4) -> Result<(), Errno> {
        if ![Ipv4Addr::UNSPECIFIED, self.machine().address].contains(address.ip()) {
            return Err(libc::EADDRNOTAVAIL);
        }
        if self.net.listeners.contains_key(&(self.machine_id(), address.port())) {
            return Err(libc::EADDRINUSE);
        }
        self.socket(fd)?.local.set_port(address.port());
        Ok(())
    }

    pub(super) fn listen(&mut self, fd: Fd) -> Result<(), Errno> {
        let id = self.socket_id(fd)?;
        let socket = &mut self.net.sockets[id];
        socket.state = State::Listening;
        self.net.listeners.insert((socket.machine, socket.local.port()), id);
        Ok(())
    }

    pub(super) fn accept(&mut self, fd: Fd) -> Result<Fd, Errno> {
        let socket = self.socket(fd)?.backlog.pop_front().ok_or(libc::EAGAIN)?;
        Ok(self.open_object(Object::Socket(socket)))
    }

    pub(super) fn connect(&mut self, fd: Fd, address: SocketAddrV4) -> Result<(), Errno> {
        let id = self.socket_id(fd)?;
        let socket = &mut self.net.sockets[id];
        (socket.state, socket.remote) = (State::Connecting, Some(address));
        self.net.connects += 1;
        let from = socket.machine;
        let delay = self.machine_at(address).map_or(0, |to| self.net.latency[from][to]);
        self.after(delay, Event::Syn(id));
        Err(libc::EINPROGRESS)
    }

    pub(super) fn send(&mut self, id: SocketId, bytes: &[u8]) -> Result<usize, Errno> {
        let socket = &mut self.net.sockets[id];
        if !matches!(socket.state, State::Connected(_)) || socket.is_shut_down {
            return Err(socket.error.take().unwrap_or(libc::EPIPE));
        }
        let len = bytes.len().min(SEND_BUFFER_BYTES - socket.outbox.len());
        if len == 0 && !bytes.is_empty() {
            return Err(libc::EAGAIN);
        }
        socket.outbox.extend(&bytes[..len]);
        self.mix_bytes(&bytes[..len]);
        self.start_transmitting(id);
        Ok(len)
    }

    pub(super) fn receive(
        &mut self,
        id: SocketId,
        buffer: &mut [u8],
        is_peek: bool,
    ) -> Result<usize, Errno> {
        let socket = &mut self.net.sockets[id];
        if socket.inbox.is_empty() {
            let has_ended = socket.has_received_end || socket.state == State::Broken;
            return socket.error.take().or((!has_ended).then_some(libc::EAGAIN)).map_or(Ok(0), Err);
        }
        let len = buffer.len().min(socket.inbox.len());
        buffer[..len].copy_from_slice(&socket.inbox.make_contiguous()[..len]);
        if !is_peek {
            socket.inbox.drain(..len);
        }
        if let State::Connected(peer) = socket.state {
            self.start_transmitting(peer);
        }
        Ok(len)
    }

    pub(super) fn shut_down(&mut self, id: SocketId) {
        self.net.sockets[id].is_shut_down = true;
        self.start_transmitting(id);
    }

    /// Closes a socket if its last descriptor is gone.
    pub(super) fn release_socket(&mut self, id: SocketId) {
        let socket = &mut self.net.sockets[id];
        socket.descriptors -= 1;
        if socket.descriptors > 0 {
            return;
        }
        socket.is_closed = true;
        match socket.state {
            State::Connected(_) if socket.inbox.is_empty() => self.shut_down(id),
            State::Listening => {
                self.net.listeners.remove(&(socket.machine, socket.local.port()));
                std::mem::take(&mut socket.backlog).into_iter().for_each(|it| self.reset(it));
            }
            _ => self.reset(id),
        }
    }

    /// Forgets the sockets of a machine without telling their peers.
    pub(super) fn drop_sockets(&mut self, machine: MachineId) {
        self.net.listeners.retain(|(listening, _), _| *listening != machine);
        for socket in self.net.sockets.iter_mut().filter(|socket| socket.machine == machine) {
            socket.state = State::Broken;
        }
    }

    pub(super) fn handle_net(&mut self, event: Event) {
        match event {
            Event::Syn(id) => self.handle_syn(id),
            Event::Established(id, peer) if self.net.sockets[id].state == State::Connecting => {
                self.establish(id, peer);
            }
            Event::Established(_, peer) => self.fail(peer, libc::ECONNRESET),
            Event::Transmit(id) => self.transmit(id),
            Event::Arrival { from, to, bytes } => self.arrive(from, to, &bytes),
            Event::Fail(id, error) => self.fail(id, error),
            Event::Sweep => self.sweep(),
        }
    }

    fn after(&mut self, delay: Time, event: Event) {
        self.schedule(self.now + delay, super::Event::Net(event));
    }

    fn machine_at(&self, address: SocketAddrV4) -> Option<MachineId> {
        self.machines.iter().position(|machine| machine.address == *address.ip())
    }

    fn is_down(&mut self, from: MachineId, to: MachineId) -> bool {
        let mut faults = self.net.faults.values();
        let down = faults.find(|it| it.kind == LinkFaultKind::Down && it.affects(from, to));
        let effect = down.map(|fault| fault.effect).inspect(|effect| self.record_effect(effect));
        effect.is_some() || !self.machines[from].is_on || !self.machines[to].is_on
    }

    fn handle_syn(&mut self, id: SocketId) {
        let socket = &self.net.sockets[id];
        let (State::Connecting, Some(address)) = (socket.state, socket.remote) else { return };
        let (from, local, waited) = (socket.machine, socket.local, socket.retransmission);
        let blocked = LinkFaultKind::Blocked(address.port());
        let is_open = |to: &MachineId| {
            !self.net.faults.values().any(|it| it.kind == blocked && it.affects(from, *to))
        };
        let to = self.machine_at(address).filter(is_open);
        let Some(to) = to.filter(|to| !self.is_down(from, *to) && !self.is_down(*to, from)) else {
            self.net.sockets[id].retransmission = (waited * 2).max(SECOND);
            return self.after((waited * 2).max(SECOND), Event::Syn(id));
        };
        let latency = self.net.latency[to][from];
        let Some(&listener) = self.net.listeners.get(&(to, address.port())) else {
            return self.after(latency, Event::Fail(id, libc::ECONNREFUSED));
        };
        let accepted = self.create_socket(to);
        let socket = &mut self.net.sockets[accepted];
        (socket.local, socket.remote) = (address, Some(local));
        // Its data must not overtake the handshake.
        socket.last_arrival = self.now + latency;
        self.establish(accepted, id);
        self.net.sockets[listener].backlog.push_back(accepted);
        self.notify(Object::Socket(listener));
        self.after(latency, Event::Established(id, accepted));
    }

    fn establish(&mut self, id: SocketId, peer: SocketId) {
        let socket = &mut self.net.sockets[id];
        (socket.state, socket.retransmission) = (State::Connected(peer), 0);
        socket.connected_at = self.now;
        self.net.connected.insert(id);
        self.notify(Object::Socket(id));
        if !std::mem::replace(&mut self.net.is_sweeping, true) {
            self.after(SECOND, Event::Sweep);
        }
    }

    fn fail(&mut self, id: SocketId, error: Errno) {
        let socket = &mut self.net.sockets[id];
        if socket.state != State::Broken {
            (socket.state, socket.error, socket.outbox) =
                (State::Broken, Some(error), VecDeque::new());
            self.notify(Object::Socket(id));
        }
    }

    /// Breaks a connection, and tells the peer if it can be reached.
    fn reset(&mut self, id: SocketId) {
        if let State::Connected(peer) = self.net.sockets[id].state {
            self.send_reset(id, peer);
        }
        self.fail(id, libc::ECONNRESET);
    }

    fn send_reset(&mut self, id: SocketId, peer: SocketId) {
        let (from, to) = (self.net.sockets[id].machine, self.net.sockets[peer].machine);
        if !self.is_down(from, to) {
            let queued = self.net.sockets[id].last_arrival.saturating_sub(self.now);
            self.after(queued.max(self.net.latency[from][to]), Event::Fail(peer, libc::ECONNRESET));
        }
    }

    fn start_transmitting(&mut self, id: SocketId) {
        let socket = &mut self.net.sockets[id];
        let has_work = !socket.outbox.is_empty() || socket.is_shut_down && !socket.has_sent_end;
        if has_work && !std::mem::replace(&mut socket.is_transmitting, true) {
            self.after(0, Event::Transmit(id));
        }
    }

    fn transmit(&mut self, id: SocketId) {
        let State::Connected(peer) = self.net.sockets[id].state else { return };
        let (from, to, now) =
            (self.net.sockets[id].machine, self.net.sockets[peer].machine, self.now);
        let (is_down, is_unanswered) = (self.is_down(from, to), self.is_down(to, from));
        let hole = LinkFaultKind::BlackHole(self.net.sockets[peer].local.port());
        let is_down = is_down
            || self.net.sockets[id].outbox.len() > SMALL_PACKET_BYTES
                && self.net.faults.values().any(|it| it.kind == hole && it.affects(from, to));
        let unread = self.net.sockets[peer].inbox.len();
        let socket = &mut self.net.sockets[id];
        let is_end = socket.outbox.is_empty();
        if is_end && (!socket.is_shut_down || socket.has_sent_end) {
            socket.is_transmitting = false;
            return;
        }
        if is_down || is_unanswered && socket.unacknowledged >= CONGESTION_WINDOW_BYTES {
            socket.stalled_since.get_or_insert(now);
            let delay = (socket.retransmission * 2).clamp(RETRANSMISSION.0, RETRANSMISSION.1);
            socket.retransmission = delay;
            return self.after(delay, Event::Transmit(id));
        }
        if unread + socket.in_flight >= RECEIVE_BUFFER_BYTES {
            // The peer's next read resumes the transmission.
            socket.stalled_since.get_or_insert(now);
            socket.is_transmitting = false;
            return;
        }
        let was_full = socket.outbox.len() == SEND_BUFFER_BYTES;
        let mut bytes = vec![0; socket.outbox.len().min(SEGMENT_BYTES)];
        std::io::Read::read_exact(&mut socket.outbox, &mut bytes).expect("it has that many");
        (socket.has_sent_end, socket.retransmission) = (is_end, 0);
        socket.in_flight += bytes.len();
        if is_unanswered {
            socket.unacknowledged += bytes.len();
            socket.stalled_since.get_or_insert(now);
        } else {
            (socket.unacknowledged, socket.stalled_since) = (0, None);
        }
        if was_full {
            self.notify(Object::Socket(id));
        }
        let Some((sent_at, delay)) = self.cross_link(from, to, bytes.len()) else {
            return self.reset(id);
        };
        let port = self.net.sockets[peer].local.port();
        *self.machines[to].received.entry(port).or_default() += bytes.len() as u64;
        let socket = &mut self.net.sockets[id];
        socket.last_arrival = socket.last_arrival.max(sent_at + delay);
        let (arrival, has_more) = (socket.last_arrival, !socket.outbox.is_empty());
        socket.is_transmitting = has_more || sent_at > now || socket.is_shut_down;
        if socket.is_transmitting {
            self.after(sent_at - now, Event::Transmit(id));
        }
        self.after(arrival - now, Event::Arrival { from: id, to: peer, bytes });
    }

    /// Returns when a segment has left and how long it then takes, or `None` for a reset.
    fn cross_link(&mut self, from: MachineId, to: MachineId, len: usize) -> Option<(Time, Time)> {
        let latency = self.net.latency[from][to];
        let (mut sent_at, mut delay) = (self.now, latency + self.random.bits() % (latency / 8 + 1));
        for fault in self.net.faults.values_mut().filter(|fault| fault.affects(from, to)) {
            match fault.kind {
                LinkFaultKind::Delay(time, jitter) => delay += time + self.random.bits() % jitter,
                LinkFaultKind::Loss(percent) if self.random.chance(percent) => {
                    delay += RETRANSMISSION.0 << u8::from(self.random.chance(percent));
                }
                LinkFaultKind::Narrow(rate) => {
                    fault.free_at = fault.free_at.max(sent_at) + len as u64 * SECOND / rate;
                    sent_at = fault.free_at;
                }
                LinkFaultKind::Resets(percent) if self.random.chance(percent) => {
                    delay = Time::MAX / 2
                }
                _ => continue,
            }
            *self.effects.entry(fault.effect).or_default() += 1;
            if delay >= Time::MAX / 2 {
                return None;
            }
        }
        Some((sent_at, delay))
    }

    fn arrive(&mut self, from: SocketId, to: SocketId, bytes: &[u8]) {
        self.net.sockets[from].in_flight -= bytes.len();
        let socket = &mut self.net.sockets[to];
        if socket.state == State::Broken || socket.is_closed && !bytes.is_empty() {
            socket.state = State::Broken;
            return self.send_reset(to, from);
        }
        socket.has_received_end |= bytes.is_empty();
        socket.inbox.extend(bytes);
        if socket.is_closed && socket.has_sent_end {
            self.net.connected.remove(&to);
        }
        self.notify(Object::Socket(to));
    }

    /// Enforces `TCP_USER_TIMEOUT` and keepalive, and retransmits to machines that have restarted.
    fn sweep(&mut self) {
        for id in self.net.connected.clone() {
            let State::Connected(peer) = self.net.sockets[id].state else {
                self.net.connected.remove(&id);
                continue;
            };
            let (from, to) = (self.net.sockets[id].machine, self.net.sockets[peer].machine);
            let age = self.now - self.net.sockets[id].connected_at;
            let ends = |it: &&LinkFault| {
                matches!(it.kind, LinkFaultKind::Lifetime(max) if age >= max)
                    && it.affects(from, to)
            };
            if let Some(effect) = self.net.faults.values().find(ends).map(|it| it.effect) {
                self.record_effect(effect);
                self.reset(id);
                continue;
            }
            let is_silent = self.is_down(from, to) || self.is_down(to, from);
            let is_forgotten = self.net.sockets[peer].state == State::Broken;
            let socket = &mut self.net.sockets[id];
            socket.silent_since = is_silent.then(|| socket.silent_since.unwrap_or(self.now));
            if !is_silent && socket.outbox.is_empty() {
                socket.stalled_since = None;
            }
            let is_probing = socket.option(libc::SOL_SOCKET, libc::SO_KEEPALIVE).is_some();
            if socket.has_timed_out(self.now) {
                self.fail(id, libc::ETIMEDOUT);
            } else if is_forgotten && !is_silent && (is_probing || !socket.outbox.is_empty()) {
                self.send_reset(peer, id);
            }
        }
        self.after(SECOND, Event::Sweep);
    }
}

impl LinkFault {
    pub(crate) fn affects(&self, from: MachineId, to: MachineId) -> bool {
        from != to && self.from >> from & self.to >> to & 1 == 1
    }
}
