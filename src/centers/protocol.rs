//! The recovery API: JSON over HTTP under `/tripod/` on the client port of every member that has
//! `--center-members`. It answers without a quorum, and while the member is fenced.
//!
//! | request | response |
//! |---|---|
//! | `GET` [`MEMBER_PATH`] | this member's [`MemberReport`] |
//! | `GET` [`CLUSTER_PATH`] | a [`ClusterReport`] |
//! | `POST` [`ACTION_PATH`] with an [`Action`] | an [`ActionResult`] |
//! | `POST` [`DIVERGENCE_PATH`] with a [`DivergenceRequest`] | one [`DivergenceLine`] per line |
//!
//! Errors are plain text. Over TLS, `POST` requires the operator certificate, except that members with a
//! tiebreaker may take the steps of a promotion. This module has the messages
//! and the client; `server::supervisor` serves them.

mod action;
mod client;
mod derived;
mod primary;
mod report;
mod tiebreaker;

pub use action::{
    Action, ActionResult, Api, Decision, DivergenceLine, DivergenceRequest, DivergenceSummary,
    LostWrite, Voter,
};
pub use client::{RecoveryClient, RequestError};
pub use primary::Primary;
pub use report::{
    Archive, Build, ClusterReport, MemberReport, MembershipEntry, PeerContact, Phase, RaftReport,
};
pub use tiebreaker::{Grant, Incarnation, Record, TiebreakerReport};

/// From this use of a limit on, `status` and the alert rules warn.
pub(crate) const USAGE_PERCENT_MAX: u64 = 85;

/// The prefix of all paths.
pub const PATH_PREFIX: &str = "/tripod/";
/// Path of this member's report.
pub const MEMBER_PATH: &str = "/tripod/member";
/// Path of the reports of all members.
pub const CLUSTER_PATH: &str = "/tripod/cluster";
/// Path of the promotion and failback steps.
pub const ACTION_PATH: &str = "/tripod/action";
/// Path of the divergence report.
pub const DIVERGENCE_PATH: &str = "/tripod/divergence";
