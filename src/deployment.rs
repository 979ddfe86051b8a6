//! Two-site three-center deployments: the manifest, status, promotion and failback.
//!
//! A [`Manifest`] lists the centers and their members. Each application starts its own member with
//! [`Builder::from_manifest`](crate::Builder::from_manifest), or from the output of `tripod center
//! render` with [`Builder::from_config_file`](crate::Builder::from_config_file). Members of `tripod
//! serve` and embedded members can share a deployment, and `tripod center` works on both.
//!
//! The loss of one center needs no action. With a [`Tiebreaker`], neither does the loss of the whole primary
//! site; without one, a [`Coordinator`] promotes the remote site. It also fails back when the primary site
//! returns.
//!
//! The application's handles stay valid throughout. While its member is fenced or resynchronizes,
//! calls fail with [`Unavailable`](crate::Unavailable), watchers are told to list again, and
//! [`Tripod::state`](crate::Tripod::state) says what the member is waiting for.
//!
//! `examples/three_centers.rs` shows all of this in one process.

pub use crate::centers::{
    deploy::{
        coordinator::{
            Cause, Coordinator, DataLoss, FailbackPlan, Goal, HttpMembers, MemberPlan, Members,
            OpenError, Operation, Progress, Promoted, PromotionPlan, RecoveryError, SwitchoverPlan,
            Unusable, Values,
        },
        manifest::{Center, Manifest, ManifestError, Member, ReadManifestError, Role, Tiebreaker},
    },
    protocol::{Api, DivergenceSummary, LostWrite, Phase},
    rules::{
        promotion::Shortfall,
        proof::{Doubt, Proof},
    },
    status::{
        Assessment, Failover, Health, MemberAssessment, MemberState, NextStep, Problem,
        ProblemKind, SiteOutlook, SitesAssessment, SyncState, TiebreakerState, WritesAtRisk,
    },
};

/// The messages of the recovery API, for implementations of [`Members`].
pub mod protocol {
    pub use crate::centers::protocol::{Grant, Primary, TiebreakerReport};
    pub use crate::centers::{
        deploy::coordinator::DivergenceLines,
        protocol::{
            Action, ActionResult, DivergenceLine, DivergenceRequest, MemberReport, RequestError,
        },
    };
}
