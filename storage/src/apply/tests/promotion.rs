//! The effect of a promotion on revisions, leases and the v2 tree, also after a restart.

use super::*;
use crate::command::Promote;

fn promote(epoch: u64) -> Command {
    Command::Promote(Box::new(Promote { epoch, site: "west".into(), ..Promote::default() }))
}

#[test]
fn promotion_jumps_revision_and_survives_restart() {
    let engine = Arc::new(MemoryEngine::default());
    let mut machine = StateMachine::open(engine.clone(), options()).unwrap();
    machine.put("a", "1");
    machine.apply_ok(Command::LeaseGrant { id: 7, ttl_s: 60 });
    machine.apply_ok(Command::LeaseCheckpoint { remaining_s: vec![(7, 3)], term: 1 });
    machine.apply_ok(Command::RemoteMembers { ids: vec![5] });
    let v2_index = machine.v2().index();
    machine.apply_ok(promote(1));
    machine.apply_ok(promote(1));
    machine.flush(&*engine);
    for mut machine in [machine, StateMachine::open(engine, options()).unwrap()] {
        let revision = 2 + REVISION_JUMP;
        assert_eq!((machine.epoch(), machine.revision()), (1, revision));
        assert_eq!(machine.promotions()[0].fork_revision, 2);
        assert_eq!(machine.v2().index(), v2_index + REVISION_JUMP.cast_unsigned());
        assert_eq!(machine.lease(7).unwrap().remaining_s, 60);
        assert!(machine.remote_members().is_empty());
        assert_eq!(machine.get(&all()).count, 1);
        let keys = KeyRange { key: b("a"), end: b("") };
        let history = machine.history(&keys, 3, 10, false).unwrap();
        assert_eq!(history, Err(Rejected::Compacted { compact_revision: revision }));

        let (action, alarm) = (AlarmAction::Deactivate, AlarmKind::Promoted);
        machine.apply_ok(Command::Alarm { action, member_id: 0, alarm });
        machine.apply_ok(Command::CompleteFailback { epoch: 2 });
        assert_eq!(machine.alarms(), [(0, AlarmKind::Promoted)]);
        machine.apply_ok(Command::CompleteFailback { epoch: 1 });
        assert_eq!((machine.promoted_site(), machine.alarms()), (None, vec![]));
    }
}

#[test]
fn going_on_alone_survives_a_restart_and_a_disarm_but_not_a_promotion() {
    let engine = Arc::new(MemoryEngine::default());
    let mut machine = StateMachine::open(engine.clone(), options()).unwrap();
    let alarm = |action| Command::Alarm { action, member_id: 0, alarm: AlarmKind::Alone };
    machine.apply_ok(alarm(AlarmAction::Activate));
    assert_eq!(machine.alarms(), []);
    machine.apply_ok(Command::Alone(true));
    machine.apply_ok(alarm(AlarmAction::Deactivate));
    machine.flush(&*engine);
    let mut restarted = StateMachine::open(engine, options()).unwrap();
    assert_eq!(restarted.alarms(), [(0, AlarmKind::Remote), (0, AlarmKind::Alone)]);
    restarted.apply_ok(Command::Alone(false));
    assert_eq!(restarted.alarms(), []);
    machine.apply_ok(promote(1));
    assert_eq!(machine.alarms(), [(0, AlarmKind::Promoted)]);
}
