//! Uses the library as an outside application would, through its public API only.

mod cluster;

use std::{path::Path, time::Duration};

use tripod::{
    Builder, Compare, CompareOp, Delete, EventKind, MemberErrorKind, Put, Tripod, Txn, Watch,
};

/// Fails to compile if the library also sets a global allocator.
#[global_allocator]
static ALLOCATOR: std::alloc::System = std::alloc::System;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let data_dir = std::env::args().nth(1).ok_or("usage: tripod-embed-test DATA_DIR")?;
    let tripod = Tripod::builder().data_dir(&data_dir).start().await?;
    let client = tripod.client();

    client.set("count", "5").await?;
    for (operator, expected) in [
        (CompareOp::Equal, [false, true, false]),
        (CompareOp::Greater, [true, false, false]),
        (CompareOp::Less, [false, false, true]),
        (CompareOp::NotEqual, [true, false, true]),
    ] {
        for (operand, holds) in ["4", "5", "6"].into_iter().zip(expected) {
            let txn = Txn::new()
                .when(Compare::value("count", operator, operand))
                .and_then(Put::new("holds", ""))
                .or_else(Delete::key("holds"));
            client.txn(txn).await?;
            assert_eq!(client.get("holds").await?.is_some(), holds, "5 {operator:?} {operand}");
        }
    }

    let lease = client.lease_grant(Duration::from_secs(600)).await?.id();
    client.put(Put::new("workers/a", "alive").lease(lease)).await?;
    let mut watcher = client.watch(Watch::prefix("workers/"));
    client.lease_revoke(lease).await?;
    let response = watcher.next().await.ok_or("the watch ended")??;
    assert_eq!(response.events()[0].kind, EventKind::Delete);
    tripod.shutdown().await?;

    let tripod = Tripod::builder().data_dir(&data_dir).start().await?;
    assert_eq!(tripod.client().get("count").await?.ok_or("key lost in restart")?.value, "5");
    tripod.shutdown().await?;

    cluster::run(&Path::new(&data_dir).join("cluster")).await?;

    let builder = || Tripod::builder().in_memory();
    let discovery = builder().configure(|config| config.discovery_srv = "example.test".into());
    assert_requires(discovery, "`dns-discovery`").await;
    let kubernetes =
        builder().configure(|config| config.orchestrator.listen = "127.0.0.1:0".into());
    #[cfg(not(feature = "kubernetes"))]
    assert_requires(kubernetes, "`kubernetes`").await;
    #[cfg(feature = "kubernetes")]
    {
        let tripod = kubernetes.start().await?;
        assert!(tripod.kubernetes_addr().is_some());
        tripod.shutdown().await?;
    }
    Ok(())
}

async fn assert_requires(builder: Builder, feature: &str) {
    let error = builder.start().await.expect_err("the feature is disabled");
    assert!(
        error.kind() == MemberErrorKind::InvalidConfig && error.to_string().contains(feature),
        "{error}"
    );
}
