//! Links that are equally poor for all members, so that no other leader would do better.

use std::time::Duration;

use tripod_test_support::random::Random;

use crate::{
    clients, member,
    os::{self, LinkFault, LinkFaultKind, MILLISECOND, SECOND, Time},
    scenario::each,
    world::{self, note, scenario, violation},
};

pub(crate) const EFFECTS: [&str; 2] = ["short-lived connection", "saturated link"];
const DURATION: Time = 25 * SECOND;
/// How long the leader preference may take to move the first leader.
const PREFERENCE_TIME_MAX: Time = 60 * SECOND;

/// Checks that the leader of a healthy cluster keeps its role.
pub(crate) async fn check(random: &mut Random) {
    let started = os::now();
    let leader = loop {
        let preferred = member::select(|it| it.is_leader)
            & scenario().in_centers(|it| it == 0 || !scenario().is_managed);
        os::sleep(SECOND).await;
        match each(preferred).next() {
            Some(leader) => break leader,
            None if os::now() - started < PREFERENCE_TIME_MAX => {}
            None => violation("liveness", "the preferred center does not lead"),
        }
    };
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
