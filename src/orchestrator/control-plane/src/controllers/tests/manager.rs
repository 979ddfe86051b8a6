//! Tests the manager's fairness, slow start and handling of panics, on an in-memory store.

use std::{
    cell::Cell,
    rc::Rc,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use serde_json::json;
use tokio::time::Instant;
use tripod_kube_api::{meta::text, status::Status};

use super::{template, with_manager::wait_until};
use crate::{
    registry::{Registry, tests::MemoryStore},
    resources::{config_maps, events, namespaces, pods, secrets},
    runtime::{
        controller::{Change, Controller, Key, Now, Plan, Snapshot, Watches, Write},
        health::ControllerHealth,
        manager::ControllerManager,
    },
    settings::{Settings, tests::FakeEnvironment},
};

type Reconcile = Box<dyn FnMut(&Key, &Snapshot) -> Plan>;

/// A controller made of closures.
struct Scripted {
    watches: fn() -> Watches,
    reconcile: Reconcile,
}

impl Controller for Scripted {
    fn name(&self) -> &'static str {
        "scripted"
    }

    fn watches(&self) -> Watches {
        (self.watches)()
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, _now: Now) -> Plan {
        (self.reconcile)(key, snapshot)
    }
}

fn scripted(
    watches: fn() -> Watches,
    reconcile: impl FnMut(&Key, &Snapshot) -> Plan + 'static,
) -> Box<dyn Controller> {
    Box::new(Scripted { watches, reconcile: Box::new(reconcile) })
}

/// Creates a Secret for each ConfigMap.
fn copy(key: &Key, snapshot: &Snapshot) -> Plan {
    let mut secret = Secret::default();
    secret.metadata.name = Some(key.name.to_string());
    snapshot.get(secrets(), key).is_none().then(|| Write::create(&key.namespace, &secret)).into()
}

struct Harness {
    store: Arc<MemoryStore>,
    registry: Registry,
    health: ControllerHealth,
}

impl Harness {
    /// Returns a cluster with the namespaces `noisy` and `quiet`.
    async fn new() -> Self {
        let store = Arc::new(MemoryStore::slow());
        let (env, settings) = (Arc::new(FakeEnvironment::default()), Arc::new(Settings::default()));
        let cache = Arc::clone(&store.cache);
        let registry =
            Registry::new(cache, Arc::<MemoryStore>::clone(&store), env, settings, "".into());
        for name in ["noisy", "quiet"] {
            let namespace = json!({ "metadata": { "name": name } });
            registry.create(namespaces(), "", namespace, false).await.unwrap();
        }
        Self { store, registry, health: ControllerHealth::default() }
    }

    async fn add(&self, namespace: &str, name: &str) {
        let object = json!({ "metadata": { "name": name } });
        self.registry.create(config_maps(), namespace, object, false).await.unwrap();
    }

    async fn wait_for_copy(&self, namespace: &str, name: &str) {
        let exists = |_: &_| self.store.cache.object(secrets(), namespace, name).is_some();
        wait_until(&self.store.cache, "the ConfigMap is copied", exists).await;
    }

    async fn wait_for_panic_event(&self, name: &str) {
        wait_until(&self.store.cache, "the panic is reported", |cache| {
            cache.objects(events(), "").iter().map(|event| event.value()).any(|event| {
                event["reason"] == "ControllerPanic" && text(&event, "involvedObject.name") == name
            })
        })
        .await;
    }

    /// Runs `controllers` until `test` completes.
    async fn run(&self, controllers: Vec<Box<dyn Controller>>, test: impl Future<Output = ()>) {
        let manager = ControllerManager::new(self.registry.clone(), controllers, Instant::now());
        tokio::select! {
            () = Box::pin(manager.with_health(self.health.clone()).run(0)) => panic!("the manager has stopped"),
            () = Box::pin(test) => {}
        }
    }
}

async fn until(condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), wait).await.expect("the condition holds");
}

#[tokio::test]
async fn stalled_writes_in_one_namespace_do_not_delay_another() {
    let harness = Harness::new().await;
    for number in 0..300 {
        harness.add("noisy", &format!("c{number}")).await;
    }
    *harness.store.stalled_prefix.lock() = Some("/registry/secrets/noisy/");
    let test = async {
        until(|| harness.store.stalled.load(Relaxed) >= 128).await;
        harness.add("quiet", "a").await;
        harness.wait_for_copy("quiet", "a").await;
        assert_eq!(harness.store.stalled.load(Relaxed), 128, "the writes in flight are limited");
    };
    harness.run(vec![scripted(Watches::of::<ConfigMap>, copy)], test).await;
}

#[tokio::test]
async fn endless_work_starves_no_other_controller_namespace_timer_or_write() {
    let harness = Harness::new().await;
    let spin = |key: &Key| {
        let mut plan = Plan::default();
        plan.enqueue(key.clone());
        plan
    };
    let busy = scripted(Watches::of::<ConfigMap>, move |key, _| spin(key));
    let mut has_waited = false;
    let mixed = scripted(Watches::of::<ConfigMap>, move |key, snapshot| {
        if &*key.name != "a" {
            return spin(key);
        }
        if std::mem::replace(&mut has_waited, true) {
            return copy(key, snapshot);
        }
        let mut plan = Plan::default();
        plan.requeue_after(Duration::from_millis(10));
        plan
    });
    let test = async {
        harness.add("quiet", "a").await;
        harness.wait_for_copy("quiet", "a").await;
    };
    harness.run(vec![busy, mixed], test).await;
}

/// Plans 100 pods once, and notes when the plan has been rejected.
struct Burst(Rc<Cell<bool>>);

impl Controller for Burst {
    fn name(&self) -> &'static str {
        "burst"
    }

    fn watches(&self) -> Watches {
        Watches::new().on_start(Key::new("quiet", ""))
    }

    fn reconcile(&mut self, key: &Key, _: &Snapshot, _: Now) -> Plan {
        let create = |number: usize| {
            let mut pod: Pod = serde_json::from_value(template(0)).unwrap();
            // The fifth pod, which is in the third batch, has an invalid name.
            pod.metadata.name =
                Some(if number == 4 { "_".to_owned() } else { format!("p{number}") });
            Write::create(&key.namespace, &pod)
        };
        (0..100).filter(|_| !self.0.get()).map(create).collect()
    }

    fn on_write_rejected(&mut self, _: &Key, _: &Snapshot, _: Now, error: &Status) -> Plan {
        self.0.set(error.details["kind"] == "pods" && error.details["verb"] == "create");
        Plan::default()
    }
}

#[tokio::test]
async fn slow_start_stops_after_the_first_rejected_batch() {
    let (harness, is_rejected) = (Harness::new().await, Rc::new(Cell::new(false)));
    harness.run(vec![Box::new(Burst(Rc::clone(&is_rejected)))], until(|| is_rejected.get())).await;
    assert_eq!(harness.store.cache.count(pods()), 1 + 2 + 3);
}

#[tokio::test]
async fn panic_in_reconcile_or_mapper_affects_only_its_object() {
    let harness = Harness::new().await;
    let watches = || {
        Watches::of::<ConfigMap>().watches::<ConfigMap>(|change, _| {
            assert_ne!(&*change.object().key.name, "breaks-mapper", "intentional test panic");
            Vec::new()
        })
    };
    let controller = scripted(watches, |key, snapshot| {
        assert_ne!(&*key.name, "breaks-reconcile", "intentional test panic");
        copy(key, snapshot)
    });
    let test = async {
        for name in ["breaks-mapper", "breaks-reconcile"] {
            harness.add("quiet", name).await;
            harness.wait_for_panic_event(name).await;
        }
        harness.add("quiet", "a").await;
        harness.wait_for_copy("quiet", "a").await;
        assert_eq!(harness.health.check(), Ok(()));
    };
    harness.run(vec![controller], test).await;
}

/// Counts ConfigMaps, and panics halfway through counting one of them.
struct Counting {
    count: Rc<Cell<usize>>,
    /// Makes restarts fail while set.
    is_broken: Rc<Cell<bool>>,
    has_panicked: bool,
}

impl Controller for Counting {
    fn name(&self) -> &'static str {
        "counting"
    }

    fn watches(&self) -> Watches {
        Watches::new().observes::<ConfigMap>()
    }

    fn observe(&mut self, change: &Change, _: &Snapshot) -> Vec<Key> {
        if &*change.object().key.name == "poison"
            && !std::mem::replace(&mut self.has_panicked, true)
        {
            self.count.set(1000);
            self.is_broken.set(true);
            panic!("intentional test panic");
        }
        self.count.set(self.count.get() + 1);
        Vec::new()
    }

    fn reset(&mut self) {
        assert!(!self.is_broken.get(), "intentional test panic");
        self.count.set(0);
    }

    fn reconcile(&mut self, _: &Key, _: &Snapshot, _: Now) -> Plan {
        Plan::default()
    }
}

#[tokio::test]
async fn controller_with_state_is_unhealthy_after_a_panic_until_it_is_rebuilt() {
    let harness = Harness::new().await;
    let (count, is_broken) = (Rc::new(Cell::new(0)), Rc::new(Cell::new(false)));
    let controller = Counting {
        count: Rc::clone(&count),
        is_broken: Rc::clone(&is_broken),
        has_panicked: false,
    };
    let test = async {
        // Each namespace has its root CA ConfigMap.
        until(|| count.get() == 2).await;
        harness.add("quiet", "poison").await;
        harness.wait_for_panic_event("poison").await;
        assert!(harness.health.check().unwrap_err().starts_with("counting panicked"));
        is_broken.set(false);
        until(|| harness.health.check().is_ok()).await;
        assert_eq!(count.get(), 3);
    };
    harness.run(vec![Box::new(controller)], test).await;
}

#[tokio::test]
async fn supervised_task_is_restarted_and_reported_until_it_has_recovered() {
    let (health, starts) = (ControllerHealth::default(), Cell::new(0));
    let supervised = health.supervise("task", || async {
        starts.set(starts.get() + 1);
        assert!(starts.get() > 1, "intentional test panic");
        assert_eq!(health.check(), Err("task panicked: intentional test panic".to_owned()));
        until(|| health.check().is_ok()).await;
    });
    tokio::time::timeout(Duration::from_secs(60), supervised).await.unwrap();
    assert_eq!(starts.get(), 2);
}

#[tokio::test]
async fn step_that_keeps_the_others_waiting_is_reported_but_idleness_is_not() {
    const LONG: Duration = Duration::from_secs(45);
    let harness = Harness::new().await;
    let (health, reports) = (harness.health.clone(), Rc::new(Cell::new([None, None, None])));
    let seen = Rc::clone(&reports);
    let slow = scripted(Watches::of::<ConfigMap>, move |key, snapshot| {
        if &*key.name == "slow" && snapshot.get(secrets(), key).is_none() {
            let delays =
                [(Duration::ZERO, Duration::ZERO), (LONG, Duration::ZERO), (Duration::ZERO, LONG)];
            seen.set(delays.map(|(turn, step)| {
                health.backdate(turn, step);
                health.stall()
            }));
        }
        copy(key, snapshot)
    });
    let test = async {
        harness.add("noisy", "slow").await;
        harness.wait_for_copy("noisy", "slow").await;
        tokio::time::sleep(Duration::from_millis(100)).await;
        // An idle manager takes turns too.
        harness.health.backdate(LONG, Duration::ZERO);
        until(|| harness.health.stall().is_none()).await;
    };
    tokio::time::timeout(Duration::from_secs(60), harness.run(vec![slow], test)).await.unwrap();
    let [None, Some(long_turn), Some(long_step)] = reports.take() else { panic!("wrong reports") };
    assert!(long_turn.contains("stuck for") && !long_turn.contains("noisy"), "{long_turn}");
    assert!(long_step.contains("in scripted for noisy/slow"), "{long_step}");
    harness.health.backdate(LONG, LONG);
    assert_eq!(harness.health.stall(), None, "a follower runs no controllers");
}
