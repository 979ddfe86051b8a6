//! One step of a plan.

use std::fmt;

/// What a [`Step`] does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StepKind {
    /// Install and start a member of a new cluster.
    Bootstrap,
    /// Install and start a member that does not run.
    Start,
    /// Wait for a leader.
    Elect,
    /// Add a member without data as a learner, in place of any member at its address.
    Add,
    /// Make a learner a voter.
    Promote,
    /// Make a voter a learner.
    Demote,
    /// Give a member its new address, and restart it there with its data.
    Move,
    /// Remove a member from the cluster.
    Remove,
    /// Stop the services of a former machine, delete its keys and set its data aside.
    Uninstall,
    /// Install files that a member reads only when it starts.
    Restart,
    /// Install files that a running member takes over.
    Reload,
}

impl StepKind {
    /// Returns whether the cluster must then do without the member, or without its vote.
    #[must_use]
    pub fn is_disruptive(self) -> bool {
        matches!(self, Self::Demote | Self::Move | Self::Remove | Self::Restart)
    }
}

/// A change to one member. It displays as one line for an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Step {
    /// What is done.
    pub kind: StepKind,
    /// The member's name.
    pub member: String,
    /// The address of its machine, or empty if that is unknown.
    pub host: String,
    /// Its ID, or 0 if the cluster does not list it.
    pub id: u64,
    /// The settings and files that need a restart or a reload.
    pub reasons: Vec<String>,
    /// Why writes fail during this step, if they do.
    pub downtime: Option<&'static str>,
}

impl Step {
    pub(super) fn new(kind: StepKind, member: &str, host: &str) -> Self {
        let (member, host) = (member.to_owned(), host.to_owned());
        Self { kind, member, host, id: 0, reasons: Vec::new(), downtime: None }
    }

    /// Returns whether both do the same to the same member.
    #[must_use]
    pub fn is_like(&self, other: &Self) -> bool {
        (self.kind, &self.member, &self.host) == (other.kind, &other.member, &other.host)
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self { member, host, .. }, reasons) = (self, self.reasons.join(", "));
        match self.kind {
            StepKind::Bootstrap => write!(f, "install {member} on {host}, for a new cluster"),
            StepKind::Start => write!(f, "install and start {member} on {host}"),
            StepKind::Elect => f.write_str("elect a leader"),
            StepKind::Add => write!(f, "add {member} as a learner"),
            StepKind::Promote => write!(f, "make {member} a voter"),
            StepKind::Demote => write!(f, "make {member} a learner"),
            StepKind::Move => write!(f, "move {member} to {host}, with its data"),
            StepKind::Remove => write!(f, "remove {member} from the cluster"),
            StepKind::Uninstall => {
                write!(f, "uninstall {member} from {host}, and set its data aside")
            }
            StepKind::Restart => write!(f, "restart {member} ({reasons})"),
            StepKind::Reload => write!(f, "reload {member} ({reasons})"),
        }
    }
}
