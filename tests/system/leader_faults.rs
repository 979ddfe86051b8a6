//! Writes must resume while the leader is still faulty, for each kind of fault.

use anyhow::{Context as _, Result};
use tripod_test_support::{
    cluster::{Cluster, Options},
    leader_faults::{FAULTS, Until, inject},
    namespaces::{self, NetNs},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_resume_during_leader_faults() -> Result<()> {
    if !namespaces::enter()? {
        return Ok(());
    }
    let namespaces = (0..3).map(|index| Ok(NetNs::create(index)?.into())).collect::<Result<_>>()?;
    let mut cluster = Cluster::start(Options { namespaces, ..Options::candidate(3)? }).await?;
    for fault in FAULTS {
        let outage = inject(&mut cluster, fault, Until::WritesResume).await.context(fault)?;
        eprintln!("{fault}: no writes for {outage:.2?}");
    }
    cluster.close()
}
