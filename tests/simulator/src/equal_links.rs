//! Links that are equally poor for all members, so that no other leader would do better, and one that
//! is poor only between two centers.

use std::time::Duration;

use tripod_test_support::random::Random;

use crate::{
    clients,
    faults::Kind,
    health::{self, Write},
    member,
    os::{self, LinkFault, LinkFaultKind, MILLISECOND, MachineId, SECOND, Time},
    scenario::each,
    world::{self, note, scenario, violation},
};

pub(crate) const EFFECTS: [&str; 2] = ["short-lived connection", "saturated link"];
const DURATION: Time = 25 * SECOND;
/// How long the leader preference may take to move the first leader.
const PREFERENCE_TIME_MAX: Time = 60 * SECOND;

async fn preferred_leader() -> MachineId {
    let started = os::now();
    loop {
        let preferred = member::select(|it| it.is_leader)
            & scenario().in_centers(|it| it == 0 || !scenario().is_managed);
        os::sleep(SECOND).await;
        match each(preferred).next() {
            Some(leader) => break leader,
            None if os::now() - started < PREFERENCE_TIME_MAX => {}
            None => violation("liveness", "the preferred center does not lead"),
        }
    }
}

/// Checks that leadership leaves a center whose link to the remote site is narrower than the writes.
pub(crate) async fn check_site_link(random: &mut Random) {
    let leader = preferred_leader().await;
    let (from, to) = (scenario().in_centers(|it| it == 0), scenario().remote_site());
    let kind = LinkFaultKind::Narrow(*random.pick(&[64_000, 128_000]));
    note(format_args!("the leader's center sends to the remote site through {kind:?}"));
    let fault = LinkFault { from, to, kind, effect: Kind::Narrow.effect(), free_at: 0 };
    os::with(|kernel| kernel.net.faults.insert((0, 0), fault));
    let (client, end) =
        (clients::connect(leader, Duration::from_secs(2)), os::now() + 2 * DURATION);
    let successors = scenario().primary_site() & !from;
    let mut leads_since = os::now();
    while os::now() - leads_since < DURATION / 2 {
        let _ = clients::put_at_quorum(&client, "bulk/0".to_owned(), vec![1; 100_000]).await;
        os::sleep(SECOND / 2).await;
        if member::select(|it| it.is_leader) & successors == 0 {
            leads_since = os::now();
        }
        if leads_since > end {
            violation("liveness", "the leader keeps a narrow link to the remote site");
        }
    }
    health::check_writes(successors, Write::Default, "although one center has a good link").await;
    world::count("narrow site links avoided");
}

/// Checks that the leader of a healthy cluster keeps its role.
pub(crate) async fn check(random: &mut Random) {
    let leader = preferred_leader().await;
    let (kind, effect, value_bytes) = match random.chance(50) {
        true => (LinkFaultKind::Lifetime(*random.pick(&[2, 3, 5]) * SECOND), EFFECTS[0], 10),
        false => {
            (LinkFaultKind::Narrow(*random.pick(&[1_250_000, 2_500_000])), EFFECTS[1], 100_000)
        }
    };
    note(format_args!("all members send through {kind:?}"));
    let to = scenario().all_members();
    for id in each(to) {
        let fault = LinkFault { from: 1 << id, to, kind, effect, free_at: 0 };
        os::with(|kernel| kernel.net.faults.insert((0, id), fault));
    }
    let (client, end) = (clients::connect(leader, Duration::from_secs(10)), os::now() + DURATION);
    let write = async |number| {
        while os::now() < end {
            let value = vec![1; value_bytes];
            let _ = clients::put_at_quorum(&client, format!("bulk/{number}"), value).await;
            os::sleep(100 * MILLISECOND).await;
            if !member::with(leader, |it| it.is_leader) {
                violation("waste", "the leader has changed, although all links are equal");
            }
        }
    };
    futures::future::join_all((0..4).map(write)).await;
    world::count("leaders kept on equal links");
}
