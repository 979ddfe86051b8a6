//! The workload: gRPC clients in every center, which record what they are told.

mod permissions;

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, Result, ensure};
use hyper_util::rt::TokioIo;
use tokio::{net::TcpStream, task::spawn_local, time::timeout};
use tonic::transport::{Channel, Endpoint};
use tripod::centers::deploy::rendered::{CA_FILE, CLIENT_PORT};
use tripod_net::tls::{Connector, Settings, Trust};
use tripod_proto::{
    etcdserverpb as pb,
    etcdserverpb::watch_request::RequestUnion,
    v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient},
};
use tripod_test_support::{
    client::{Client, open_ended},
    history::{Action, Change, Observed, Operation, Outcome, Pair},
    random::Random,
    workload,
};

use crate::{
    member::{self, Serving},
    os::{self, MILLISECOND, MachineId, Machines, SECOND},
    safety::{self, Held, Request, Watched},
    scenario::{REMOTE_CENTER, Sites, Workload, certificate_files, each},
    world::{self, scenario},
};

const TIMEOUT: Duration = Duration::from_secs(5);
/// The most that is written in large values during a run.
const BULK_BYTES_MAX: usize = 12 << 20;

/// Returns a channel to `member`, which connects when it is used.
fn channel(member: MachineId, limit: Duration) -> Channel {
    channel_as("operator", member, limit)
}

/// `user` is the common name of the client certificate.
fn channel_as(user: &str, member: MachineId, limit: Duration) -> Channel {
    let address = (scenario().hosts[member].address, CLIENT_PORT);
    let endpoint = Endpoint::from_shared(format!("http://{}:{}", address.0, address.1));
    let endpoint = endpoint.expect("the URL is valid").connect_timeout(limit).timeout(limit);
    if !scenario().manifest.tls {
        return endpoint.connect_lazy();
    }
    let (cert_file, key_file) = certificate_files(user);
    let settings = Settings { cert_file, key_file, protocols: &[b"h2"], ..Settings::default() };
    let tls =
        Arc::new(Connector::new(settings, Trust::File(CA_FILE.into())).expect("it is installed"));
    endpoint.connect_with_connector_lazy(tower::service_fn(move |_| {
        let tls = Arc::clone(&tls);
        async move {
            let socket = TcpStream::connect(address).await?;
            tls.connect(socket, &address.0.to_string()).await.map(TokioIo::new)
        }
    }))
}

pub(crate) fn connect(member: MachineId, limit: Duration) -> Client {
    Client::from_channel(channel(member, limit))
}

/// Puts a key that only a quorum must have.
pub(crate) async fn put_at_quorum(client: &Client, key: String, value: Vec<u8>) -> Result<i64> {
    let bytes = value.len() as u64;
    world::with(|world| world.record.bytes_written += bytes);
    let put = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
    let mut request = tonic::Request::new(put);
    request.metadata_mut().insert("tripod-durability", "quorum".parse()?);
    Ok(client.kv().put(request).await?.into_inner().header.context("no header")?.revision)
}

/// Returns whether each of two sites has two more clients, which use only its members.
fn has_local_clients() -> bool {
    matches!(scenario().layout, Sites::Default | Sites::Tiebreaker)
}

/// Starts one process per center.
pub(crate) fn start(random: &mut Random) {
    for center in 0..scenario().centers {
        let mut random = random.fork();
        os::spawn(scenario().members + center, async move || {
            let (workload, centers) = (&scenario().workload, scenario().centers);
            // They keep using a site that is cut off. The reader never waits for a write.
            if has_local_clients() && center % REMOTE_CENTER == 0 {
                for (id, is_reader) in (workload.clients + center..).zip([false, true]) {
                    let session = Session::new(scenario().site_of(center), random.fork());
                    spawn_local(use_keys(id, is_reader, session));
                }
            }
            let mut session = || Session::new(Machines::MAX, random.fork());
            for id in (center..workload.clients).step_by(centers) {
                spawn_local(use_keys(id, false, session()));
            }
            spawn_local(watch(session()));
            if center == 0 {
                spawn_local(use_transactions(session()));
            }
            if workload.has_leases {
                spawn_local(use_leases(session()));
                spawn_local(keep_lease(session()));
            }
            for _ in 0..usize::from(workload.has_locks) * 3 / centers {
                spawn_local(use_lock(session()));
            }
            if center == 0 && workload.has_users {
                spawn_local(permissions::run(session()));
            }
            if center == 0 && workload.bulk_bytes > 0 {
                spawn_local(write_in_bulk(session()));
            }
            if center == 0 && workload.has_leases {
                spawn_local(use_quota(session()));
            }
            std::future::pending().await
        });
    }
}

/// A client, which uses one member until a request fails.
struct Session {
    random: Random,
    /// It uses other members only if none of these serves clients.
    preferred: Machines,
    member: MachineId,
    channel: Channel,
}

impl Session {
    fn new(preferred: Machines, mut random: Random) -> Self {
        let member = any_member(preferred, &mut random);
        Self { random, preferred, member, channel: channel(member, TIMEOUT) }
    }

    fn client(&self) -> Client {
        Client::from_channel(self.channel.clone())
    }

    fn serving(&self) -> Option<Serving> {
        member::with(self.member, |member| member.serving)
    }

    async fn switch(&mut self) {
        os::sleep(100 * MILLISECOND + self.random.bits() % (200 * MILLISECOND)).await;
        *self = Self::new(self.preferred, self.random.fork());
    }

    /// Waits for up to `time`, and while the workload is stopped.
    async fn pause(&mut self, time: os::Time) {
        os::sleep(self.random.bits() % time).await;
        while world::with(|world| world.is_quiet) {
            os::sleep(SECOND).await;
        }
    }

    async fn grant(&mut self, ttl_s: i64) -> Result<Held> {
        let (sent, serving) = (os::now(), self.serving().context("not serving")?);
        let request = pb::LeaseGrantRequest { ttl: ttl_s, id: 0 };
        let granted = self.client().lease().lease_grant(request).await?.into_inner();
        let (lease, cluster_id) = (granted.id, granted.header.context("no header")?.cluster_id);
        let is_confirmed = scenario().confirms_writes() && !serving.is_promoted;
        Ok(Held { lease, cluster_id, is_confirmed, from: sent, until: safety::expiry(sent, ttl_s) })
    }

    /// Renews a lease through any member. Returns `false` once it is known to be gone.
    async fn renew(&mut self, held: &mut Held) -> bool {
        let (sent, client) = (os::now(), self.client());
        let renew = async {
            let requests = open_ended(vec![pb::LeaseKeepAliveRequest { id: held.lease }]);
            client.lease().lease_keep_alive(requests).await?.into_inner().message().await
        };
        let Ok(Ok(Some(renewed))) = timeout(Duration::from_secs(2), renew).await else {
            self.switch().await;
            return true;
        };
        world::count("lease renewals");
        let is_same = renewed.header.is_some_and(|header| header.cluster_id == held.cluster_id);
        if renewed.ttl > 0 && is_same {
            safety::check_renewal(held, sent);
            held.until = held.until.max(safety::expiry(sent, renewed.ttl));
        }
        renewed.ttl > 0 && is_same
    }
}

fn any_member(preferred: Machines, random: &mut Random) -> MachineId {
    let voters = each(member::wanted()).filter(|id| scenario().is_voter(*id));
    // A learner serves clients only after a promotion.
    let promoted = each(member::select(|it| it.serving.is_some_and(|it| it.is_promoted)));
    let mut members: Vec<_> = voters.chain(promoted).collect();
    if members.iter().any(|id| preferred >> id & 1 == 1) {
        members.retain(|id| preferred >> id & 1 == 1);
    }
    *random.pick(&members)
}

/// Returns the revision, what was observed, and whether a put was confirmed by the remote site.
async fn perform(client: &Client, action: &Action, prev_kv: bool) -> Result<(i64, Observed, bool)> {
    let Action::Put { key, value } = action.clone() else {
        let (revision, observed) = workload::perform(client, action, prev_kv).await?;
        return Ok((revision, observed, false));
    };
    let put =
        pb::PutRequest { key: key.into(), value: value.into(), prev_kv, ..Default::default() };
    let response = client.kv().put(put).await?.into_inner();
    let previous = response.prev_kv.as_ref().map(Pair::from);
    let observed = if prev_kv { Observed::Replaced(previous) } else { Observed::Wrote };
    let header = response.header.context("no header")?;
    let is_in_sync = header.durability() == pb::Durability::Site;
    world::with(|world| world.count("writes acknowledged in sync", is_in_sync.into()));
    Ok((header.revision, observed, is_in_sync))
}

async fn use_keys(id: usize, is_reader: bool, mut session: Session) {
    let mut mod_revisions = [0; workload::KEYS];
    let Workload { clients, think_time, .. } = scenario().workload;
    let think_time = if id < clients { think_time } else { 600 * MILLISECOND };
    for number in (id as u64..).step_by(clients + 4 * usize::from(has_local_clients())) {
        session.pause(think_time).await;
        let index = session.random.below(workload::KEYS);
        let action = workload::choose(&mut session.random, index, mod_revisions[index], number);
        let action = if is_reader { Action::Read { key: action.key().to_owned() } } else { action };
        let (before, called_ns) = (session.serving(), os::now());
        let (returned_ns, outcome) = (u64::MAX, Outcome::Unknown);
        let operation =
            Operation { client: id, called_ns, returned_ns, action: action.clone(), outcome };
        let slot = world::with(|world| {
            world.record.bytes_written += 100;
            world.record.requests.push(Request { operation, served_by: None, is_in_sync: false });
            world.record.requests.len() - 1
        });
        match perform(&session.client(), &action, number % 2 == 0).await {
            Ok((revision, observed, is_in_sync))
                if before.is_some() && session.serving() == before =>
            {
                mod_revisions[index] = workload::mod_revision_after(revision, &observed);
                world::with(|world| {
                    let request = &mut world.record.requests[slot];
                    request.operation.outcome = Outcome::Completed { revision, observed };
                    request.operation.returned_ns = os::now();
                    (request.served_by, request.is_in_sync) = (before, is_in_sync);
                });
            }
            _ => session.switch().await,
        }
        if session.random.chance(2) {
            session.switch().await;
        }
    }
}

/// Writes two keys in one transaction. No read may see one without the other.
async fn use_transactions(mut session: Session) {
    for number in 0_u64.. {
        session.pause(SECOND).await;
        let put = |key: &'static str| {
            let put = pb::PutRequest {
                key: key.into(),
                value: number.to_string().into(),
                ..Default::default()
            };
            pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
        };
        let write =
            pb::TxnRequest { success: vec![put("pair/a"), put("pair/b")], ..Default::default() };
        let serializable = number % 2 == 0;
        let read = pb::RangeRequest {
            key: "pair/".into(),
            range_end: "pair0".into(),
            serializable,
            ..Default::default()
        };
        let _ = session.client().kv().txn(write).await;
        match session.client().kv().range(read).await.map(|it| it.into_inner().kvs).as_deref() {
            Ok([]) => {}
            Ok([a, b]) if (&a.value, a.mod_revision) == (&b.value, b.mod_revision) => {}
            Ok(pairs) => world::violation("atomicity", format_args!("a read returned {pairs:?}")),
            Err(_) => session.switch().await,
        }
    }
}

/// Keeps a prefix at its quota. A member that counts differently then applies different changes.
async fn use_quota(mut session: Session) {
    let limits = pb::Quota { max_bytes: 4000, max_keys: 3, ..Default::default() };
    let quota = Some(pb::Quota { prefix: "quota/".into(), ..limits });
    loop {
        session.pause(SECOND).await;
        let (client, key) = (session.client(), format!("quota/{}", session.random.below(5)));
        let (value, is_delete) = (vec![1; session.random.below(200)], session.random.chance(20));
        let round = async {
            let listed = client.maintenance().quota_list(pb::QuotaListRequest {}).await?;
            let pb::QuotaListResponse { header, quotas } = listed.into_inner();
            let Some(usage) = quotas.first() else {
                client
                    .maintenance()
                    .quota_set(pb::QuotaSetRequest { quota: quota.clone() })
                    .await?;
                return Ok(());
            };
            let header = header.context("no header")?;
            let (key_start, range_end) = ("quota/".into(), "quota0".into());
            let range = pb::RangeRequest { key: key_start, range_end, ..Default::default() };
            let range = pb::RangeRequest { revision: header.revision, ..range };
            let keys = client.kv().range(range).await?.into_inner();
            if keys.header.is_some_and(|it| it.cluster_id == header.cluster_id)
                && keys.kvs.len() as u64 != usage.used_keys
                && !world::with(|world| world.has_amnesia)
            {
                world::violation("quota", format_args!("{usage:?} has {} keys", keys.count));
            }
            let written = match is_delete {
                true => client.delete(key).await.map(drop),
                false => client.put(key, value).await.map(drop),
            };
            match written {
                Err(status) if status.message().contains("quota exceeded") => {
                    world::count("writes over a quota");
                }
                written => written?,
            }
            anyhow::Ok(())
        };
        if round.await.is_err() {
            session.switch().await;
        }
    }
}

async fn write_in_bulk(mut session: Session) {
    let (size, mut written) = (scenario().workload.bulk_bytes, 0);
    while written < BULK_BYTES_MAX {
        session.pause(15 * SECOND).await;
        for _ in 0..=session.random.below(((4 << 20) / size).min(60)) {
            let key = format!("bulk/{}", session.random.below(8));
            let value = vec![1 + session.random.below(255) as u8; size];
            written += size;
            if world::with(|it| it.is_quiet)
                || put_at_quorum(&session.client(), key, value).await.is_err()
            {
                session.switch().await;
                break;
            }
        }
    }
}

/// Watches the keys, and resumes on another member whenever the stream fails or is silent.
async fn watch(mut session: Session) {
    let mut next = (0, 0);
    loop {
        session.pause(SECOND).await;
        if session.random.chance(20) {
            next.1 = session.random.between(1, next.1.max(1));
        }
        let _ = watch_once(&mut session, &mut next).await;
        session.switch().await;
    }
}

/// `next` is the cluster and the revision to resume from.
async fn watch_once(session: &mut Session, next: &mut (u64, i64)) -> Result<()> {
    let cluster_id = session.serving().context("not serving")?.cluster_id;
    let start_revision = if next.0 == cluster_id { next.1 } else { 0 };
    let create = RequestUnion::CreateRequest(pb::WatchCreateRequest {
        key: "key/".into(),
        range_end: "key0".into(),
        start_revision,
        prev_kv: true,
        progress_notify: true,
        ..Default::default()
    });
    let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
    let requests = [create, progress].map(|it| pb::WatchRequest { request_union: Some(it) });
    let stream = session.client().watch_service().watch(open_ended(requests.into())).await;
    let mut stream = stream?.into_inner();
    let created = timeout(TIMEOUT, stream.message()).await??.and_then(|it| it.header);
    let created =
        created.filter(|header| header.cluster_id == cluster_id).context("not created")?;
    let mut from = if start_revision == 0 { created.revision + 1 } else { start_revision };
    while !session.random.chance(1) {
        *next = (cluster_id, from);
        let message = timeout(TIMEOUT, stream.message()).await??.context("it has ended")?;
        if message.canceled {
            safety::check_compacted(from, message.compact_revision);
            next.1 = message.compact_revision;
        }
        ensure!(!message.canceled);
        let event =
            |event| Some((Change::from_event(event)?, event.prev_kv.as_ref().map(Pair::from)));
        let events: Vec<_> = message.events.iter().filter_map(event).collect();
        let progress = message.header.context("no header")?.revision;
        let to = events.last().map_or(progress, |(change, _)| change.revision);
        world::with(|world| world.record.watched.push(Watched { cluster_id, from, to, events }));
        from = from.max(to + 1);
    }
    Ok(())
}

/// Renews short leases for a while, at any time before they expire, and then lets them expire.
async fn use_leases(mut session: Session) {
    loop {
        let renewals = session.random.below(8);
        hold_lease(&mut session, renewals, 1).await;
    }
}

/// Keeps a lease for as long as it can, as the primary of a database does.
async fn keep_lease(mut session: Session) {
    loop {
        hold_lease(&mut session, usize::MAX, 2).await;
    }
}

/// Attaches a key to a new lease, and renews it at least `per_ttl` times within each TTL.
async fn hold_lease(session: &mut Session, renewals: usize, per_ttl: u64) {
    session.pause(2 * SECOND).await;
    let ttl_s = session.random.between(2, 6 * per_ttl.cast_signed());
    let Ok(mut held) = session.grant(ttl_s).await else { return session.switch().await };
    let key = format!("lease/{0:x}/{0:x}", held.lease).into();
    let put = pb::PutRequest { key, lease: held.lease, ..Default::default() };
    let _ = session.client().kv().put(put).await;
    for _ in 0..renewals {
        os::sleep(session.random.bits() % (ttl_s.unsigned_abs() * SECOND / per_ttl)).await;
        if world::with(|world| world.is_quiet) || !session.renew(&mut held).await {
            break;
        }
    }
    world::with(|world| world.record.leases.push(held));
}

/// Competes for one lock, and holds it for as long as its lease is certain to last.
async fn use_lock(mut session: Session) {
    loop {
        session.pause(2 * SECOND).await;
        if hold_lock(&mut session).await.is_err() {
            session.switch().await;
        }
    }
}

async fn hold_lock(session: &mut Session) -> Result<()> {
    let ttl_s = session.random.between(3, 5);
    let mut held = session.grant(ttl_s).await?;
    let (before, request) =
        (session.serving(), LockRequest { name: "lock".into(), lease: held.lease });
    let locked = LockClient::new(session.channel.clone()).lock(request).await?.into_inner();
    ensure!(locked.header.is_some_and(|header| header.cluster_id == held.cluster_id));
    held.is_confirmed &= before.is_some_and(|it| !it.is_promoted);
    held.from = os::now();
    let end = held.from + os::log_uniform(&mut session.random, 100 * MILLISECOND, 30 * SECOND);
    while os::now() < end.min(held.until) && !world::with(|world| world.is_quiet) {
        if !session.renew(&mut held).await {
            break;
        }
        os::sleep(SECOND.min(end.saturating_sub(os::now()))).await;
    }
    held.until = held.until.min(os::now());
    world::with(|world| world.record.locks.push(held));
    LockClient::new(session.channel.clone()).unlock(UnlockRequest { key: locked.key }).await?;
    Ok(())
}
