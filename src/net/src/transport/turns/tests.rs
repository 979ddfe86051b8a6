use std::pin::pin;

use tokio::task::{LocalSet, yield_now};

use super::*;
use crate::transport::connection::Drain;

const BUSY: usize = 2 * CROWD;

fn compute(time: Duration) {
    let now = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();
    let end = now() + time;
    while now() < end {}
}

async fn connection(work: impl Future<Output = ()>) {
    share(Rc::<Drain>::default().subscribe(), pin!(work)).await;
}

/// Takes a slice whenever it is polled, and counts that in `steps`.
async fn flood(steps: Rc<Cell<usize>>) {
    poll_fn(|context| {
        steps.update(|steps| steps + 1);
        compute(SLICE);
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await
}

#[tokio::test]
async fn long_turn_makes_several_connections_take_short_ones() {
    let turn = async |length| {
        let mut is_short = false;
        connection(async {
            std::thread::sleep(length);
            is_short = Slice::current().unwrap().is_crowded;
        })
        .await;
        is_short
    };
    let test = async {
        assert!(!turn(LONG_TURN).await && !turn(Duration::ZERO).await, "it is alone");
        let others = [(); FEW].map(|()| THREAD.with(Rc::clone));
        others[0].long_turn.take();
        assert!(!turn(LONG_TURN).await && turn(Duration::ZERO).await);
        others[0].long_turn.set(Some(Instant::now() - CROWDED_PERIOD));
        assert!(!turn(Duration::ZERO).await);
    };
    LocalSet::new().run_until(test).await;
}

#[tokio::test]
async fn light_connection_does_not_wait_for_a_turn_of_each_busy_one() {
    for (streams, head_start) in [(0, 0), (4, 0), (0, 3 * BUSY)] {
        let (steps, mut gaps) = (Rc::new(Cell::new(0)), Vec::new());
        let _crowd = [(); CROWD].map(|()| THREAD.with(Rc::clone));
        let tasks = LocalSet::new();
        for steps in std::iter::repeat_n(Rc::clone(&steps), BUSY) {
            tasks.spawn_local(connection(async move {
                (0..streams).for_each(|_| spawn(flood(Rc::clone(&steps))));
                if streams == 0 { flood(steps).await } else { std::future::pending().await }
            }));
        }
        while steps.get() < head_start {
            tasks.run_until(yield_now()).await;
        }
        let light = connection(async {
            while steps.get() < 3 * BUSY || gaps.len() < 50 {
                let before = steps.get();
                yield_now().await;
                gaps.push(steps.get() - before);
                // This stands for preemption.
                std::thread::sleep(SLICE);
            }
        });
        tasks.run_until(light).await;
        gaps.sort_unstable();
        assert!(gaps[gaps.len() / 2] <= 2, "{streams}: {gaps:?}");
    }
}

#[tokio::test]
async fn subtasks_take_turns_and_end_with_their_connection() {
    let steps = [(); 3].map(|()| Rc::new(Cell::new(0)));
    let _crowd = [(); CROWD].map(|()| THREAD.with(Rc::clone));
    let test = async {
        let mut rounds = 0;
        connection(poll_fn(|_| {
            steps.iter().filter(|_| rounds == 0).for_each(|it| spawn(flood(Rc::clone(it))));
            rounds += 1;
            if rounds <= 2 { Poll::Pending } else { Poll::Ready(()) }
        }))
        .await;
        assert_eq!(steps.each_ref().map(|it| (it.get(), Rc::strong_count(it))), [(2, 1); 3]);
    };
    LocalSet::new().run_until(test).await;
}

#[test]
fn only_one_large_request_in_many_skips_the_queue() {
    let mut account = Account::open();
    let mut is_free_after = |turns: &[Duration]| {
        turns.iter().for_each(|cpu| account.charge(CHARGE_MAX, *cpu));
        account.credit >= CREDIT_MIN
    };
    assert!(!is_free_after(&[SHORT_TURN / 4; 4]) && is_free_after(&[SHORT_TURN / 4; 40]));
    assert!(is_free_after(&[CHARGE_MAX]) && !is_free_after(&[CHARGE_MAX]));
}
