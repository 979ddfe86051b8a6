//! Cluster membership and Raft leadership.

use futures::{StreamExt as _, stream};

use super::{
    Client, Error, ErrorKind, MemberId, Retry,
    connection::MemberClient,
    error::Operation::{Read, Write},
    stream::{Boxed, public_stream, resubscribe},
};
use crate::{config::Urls, service};

/// A member of the cluster (etcd `Member`).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// The member's ID.
    pub id: MemberId,
    /// The member's name, or `None` until it has started.
    pub name: Option<String>,
    /// Whether the member votes.
    pub role: MemberRole,
    /// The URLs for peer traffic.
    pub peer_urls: Vec<String>,
    /// The URLs for client traffic. Empty until the member has started.
    pub client_urls: Vec<String>,
    /// The member's data center, if it has one configured.
    pub center: Option<String>,
    /// The site of that data center.
    pub site: Option<String>,
}

/// Whether a member counts toward the quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberRole {
    /// The member votes, and can become the leader.
    Voter,
    /// The member only receives the log.
    Learner,
}

impl MemberRole {
    pub(super) fn from_wire(is_learner: bool) -> Self {
        if is_learner { Self::Learner } else { Self::Voter }
    }
}

impl Member {
    fn from_wire(member: service::MemberInfo) -> Self {
        let non_empty = |text: String| (!text.is_empty()).then_some(text);
        Self {
            id: MemberId::new(member.id),
            name: non_empty(member.name),
            role: MemberRole::from_wire(member.is_learner),
            peer_urls: member.peer_urls,
            client_urls: member.client_urls,
            center: non_empty(member.center),
            site: non_empty(member.site),
        }
    }
}

/// Whether this member is the Raft leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderState {
    /// This member is the only leader of the term.
    Leader {
        /// The Raft term.
        term: u64,
    },
    /// Another member is the leader, there is none, or this member is not running.
    NotLeader,
}

/// A stream of this member's [`LeaderState`], from [`Client::leadership`].
///
/// It yields the state once the member runs, and then each change; intermediate terms may be
/// skipped. It ends when the member has stopped for good. A deposed leader finds out with a delay,
/// so use [`Session::campaign`](super::Session::campaign) for work that must be exclusive.
///
/// # Examples
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
/// # let client = tripod.client();
/// use tripod::admin::LeaderState;
///
/// let state = client.leadership().next().await;
/// assert!(matches!(state, Some(LeaderState::Leader { .. })));
/// # Ok(tripod.shutdown().await?) }
/// ```
#[must_use = "streams do nothing unless polled"]
pub struct Leadership(Boxed<LeaderState>);

public_stream!(Leadership, LeaderState);

/// # Members
impl Client {
    /// Lists the members, with a linearizable read.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// let members = client.member_list().await?;
    /// assert_eq!(members[0].id, client.status()?.member_id);
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn member_list(&self) -> Result<Vec<Member>, Error> {
        let call = async |member: MemberClient| member.member_list(true).await;
        let (_, members) = self.call(Read("list members"), call).await?;
        Ok(members.into_iter().map(Member::from_wire).collect())
    }

    /// Adds a member, which must then be started. A voter starts to vote only once it has caught
    /// up, so the quorum never depends on a member that is not running.
    ///
    /// # Errors
    /// Fails if a peer URL is in use, if a voter is not responding, and if the cluster is
    /// unavailable.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// use tripod::admin::MemberRole;
    ///
    /// let peer_urls = "http://127.0.0.1:12380".parse()?;
    /// let added = client.member_add(peer_urls, MemberRole::Learner).await?;
    /// assert_eq!(client.member_list().await?.len(), 2);
    /// client.member_remove(added.id).await?;
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn member_add(&self, peer_urls: Urls, role: MemberRole) -> Result<Member, Error> {
        let urls = peer_urls.iter_strs().map(str::to_owned).collect();
        let is_learner = role == MemberRole::Learner;
        let call = async move |member: MemberClient| member.member_add(urls, is_learner).await;
        let (_, (added, _)) = self.call(Write("add member"), call).await?;
        Ok(Member::from_wire(added))
    }

    /// Makes a learner a voter.
    ///
    /// # Errors
    /// Fails with [`MemberNotReady`](super::ErrorKind::MemberNotReady) until the learner has caught
    /// up, and if the cluster is unavailable.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// use tripod::{ErrorKind, admin::MemberRole};
    ///
    /// let peer_urls = "http://127.0.0.1:12380".parse()?;
    /// let added = client.member_add(peer_urls, MemberRole::Learner).await?;
    /// let not_started = client.member_promote(added.id).await.unwrap_err();
    /// assert_eq!(not_started.kind(), ErrorKind::MemberNotReady);
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn member_promote(&self, id: MemberId) -> Result<(), Error> {
        let call = async move |member: MemberClient| member.member_promote(id.get()).await;
        self.call(Write("promote member"), call).await.map(drop)
    }

    /// Changes the peer URLs of a member.
    ///
    /// # Errors
    /// Fails for an unknown member or a URL in use, and if the cluster is unavailable.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// # let peer_urls = "http://127.0.0.1:12380".parse()?;
    /// # let moved = client.member_add(peer_urls, tripod::admin::MemberRole::Learner).await?;
    /// client.member_update(moved.id, "http://127.0.0.1:22380".parse()?).await?;
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn member_update(&self, id: MemberId, peer_urls: Urls) -> Result<(), Error> {
        let urls = peer_urls.iter_strs().map(str::to_owned).collect();
        let call = async move |member: MemberClient| member.member_update(id.get(), urls).await;
        self.call(Write("update member"), call).await.map(drop)
    }

    /// Removes a member for good. See [`Client::member_add`] for an example.
    ///
    /// # Errors
    /// Fails for an unknown member, if the remaining voters would have no quorum, and if the
    /// cluster is unavailable.
    pub async fn member_remove(&self, id: MemberId) -> Result<(), Error> {
        let call = async move |member: MemberClient| member.member_remove(id.get()).await;
        self.call(Write("remove member"), call).await.map(drop)
    }

    /// Transfers the Raft leadership from this member to the voter `target`.
    ///
    /// # Errors
    /// Fails with [`ErrorKind::NotLeader`] and [`Retry::Never`] on a follower or learner; call it
    /// on the leader. Fails with [`ErrorKind::FailedPrecondition`] if `target` is a learner or
    /// unknown, and with [`ErrorKind::Timeout`] if the transfer does not complete.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// let voter = client.member_list().await?[0].id;
    /// client.move_leader(voter).await?;
    /// assert_eq!(client.status()?.leader, Some(voter));
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn move_leader(&self, target: MemberId) -> Result<(), Error> {
        let operation = Write("move leader");
        let call = async move |member: MemberClient| member.move_leader(target.get()).await;
        // Other calls are forwarded to the leader, so for them the same error is temporary.
        self.call(operation, call).await.map_err(|error| match error.kind() {
            ErrorKind::NotLeader => {
                let cause = "this member is not the leader; make the call on the leader";
                operation.error(ErrorKind::NotLeader, Retry::Never, &cause)
            }
            _ => error,
        })
    }

    /// Follows whether this member is the Raft leader. See [`Leadership`] for an example.
    pub fn leadership(&self) -> Leadership {
        let states = resubscribe(self.connection(), Read("follow leadership"), |member| {
            stream::unfold(member.leadership(), |mut leadership| async move {
                Some((Ok(leadership.next().await?), leadership))
            })
            .boxed()
        });
        let mut reported = None;
        Leadership(Boxed::new(states.filter_map(move |state| {
            let state = match state {
                Ok(Some(service::LeaderState::Leader { term })) => LeaderState::Leader { term },
                _ => LeaderState::NotLeader,
            };
            std::future::ready((reported.replace(state) != Some(state)).then_some(state))
        })))
    }
}
