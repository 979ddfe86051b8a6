//! What a pod needs next: a plain function of what is wanted, what is there, and what has failed before.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde_json::Value;
use tripod_kube_api::meta::{is_terminating, items, text};

use super::latest;

/// First pause before a container that ended too often runs again, and the longest one; as in Kubernetes.
const PAUSE_MIN_S: i64 = 10;
const PAUSE_MAX_S: i64 = 300;
/// No room for its containers, or a Secret, ConfigMap or token that did not come.
const PASSING: [&str; 2] = ["ContainerCreating", "CreateContainerConfigError"];
/// A container that ran so long, in seconds, begins with the shortest pause again.
const CALM_S: i64 = 600;

/// Where a pod's containers stand.
pub(crate) const INIT: &str = "spec.initContainers";
pub(crate) const MAIN: &str = "spec.containers";
pub(crate) const ADDED: &str = "spec.ephemeralContainers";

/// A pod's sandbox: what its containers share.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sandbox {
    pub(crate) id: String,
    pub(crate) attempt: u32,
    pub(crate) is_ready: bool,
    pub(crate) ip: String,
}

/// How a container ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ended {
    pub(crate) code: i32,
    pub(crate) reason: String,
    pub(crate) message: String,
    /// Seconds since 1970.
    pub(crate) at: i64,
}

/// A container that was made; times in seconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ran {
    pub(crate) id: String,
    pub(crate) sandbox: String,
    pub(crate) name: String,
    pub(crate) attempt: u32,
    pub(crate) is_running: bool,
    pub(crate) started: i64,
    pub(crate) image: String,
    pub(crate) image_id: String,
    pub(crate) ended: Option<Ended>,
}

/// What there is of a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Seen {
    /// The newest first.
    pub(crate) sandboxes: Vec<Sandbox>,
    /// By name, the newest of each first.
    pub(crate) containers: Vec<Ran>,
}

impl Seen {
    /// The sandbox in which containers can run.
    pub(crate) fn sandbox(&self) -> Option<&Sandbox> {
        self.sandboxes.first().filter(|sandbox| sandbox.is_ready)
    }

    pub(crate) fn runs(&self) -> bool {
        self.containers.iter().any(|one| one.is_running)
    }
}

/// Something that did not work, and when it is tried again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Trouble {
    pub(crate) reason: String,
    pub(crate) message: String,
    pub(crate) failures: u32,
    /// Seconds since 1970.
    pub(crate) until: i64,
}

impl Trouble {
    /// The same again, with a longer pause.
    pub(crate) fn again(before: Option<&Self>, reason: &str, message: String, now: i64) -> Self {
        let failures = before.map_or(0, |before| before.failures) + 1;
        // What may have been missing for a moment only is soon tried again.
        let first = if PASSING.contains(&reason) { 1 } else { PAUSE_MIN_S };
        let pause = (first << (failures - 1).min(8)).min(PAUSE_MAX_S);
        Self { reason: reason.to_owned(), message, failures, until: now + pause }
    }
}

/// What probes say of a container, by its id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Probed {
    /// Its startup probe has succeeded, or it has none.
    pub(crate) is_started: bool,
    /// It can take requests.
    pub(crate) is_ready: bool,
    /// It must be started again.
    pub(crate) is_sick: bool,
}

/// What a worker remembers between two looks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Memory {
    /// Addresses by sandbox.
    pub(crate) addresses: BTreeMap<String, String>,
    /// Containers that have ended, by id: they do not change.
    pub(crate) ended: BTreeMap<String, Ran>,
    /// What keeps containers from starting, by name; the pod itself has an empty one.
    pub(crate) troubles: BTreeMap<String, Trouble>,
    /// What probes say.
    pub(crate) probed: BTreeMap<String, Probed>,
    /// Its images are here.
    pub(crate) pulled: BTreeSet<String>,
}

/// One thing to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Make the sandbox.
    Shelter { attempt: u32 },
    /// End what is left of a sandbox, and remove it.
    Clear { sandbox: String },
    /// End a sandbox whose containers have ended; their logs stay.
    Close { sandbox: String },
    /// Start a container of one of the pod's lists.
    Start { name: String, attempt: u32, list: &'static str },
    /// End a container.
    Stop { id: String, name: String, why: &'static str },
    /// End everything that runs, with so many seconds for each.
    StopAll { grace_s: i64 },
    /// Nothing until something changes, or until this time has passed.
    Rest(Option<Duration>),
    /// Nothing is left of a pod that is to go.
    Done,
}

/// When a container that has ended may run again, in seconds since 1970; `None` if it may not.
fn again(policy: &str, ran: &Ran, all: &[Ran]) -> Option<i64> {
    let ended = ran.ended.as_ref()?;
    let may = match policy {
        "Never" => false,
        "OnFailure" => ended.code != 0,
        _ => true,
    };
    if !may {
        return None;
    }
    // Failures since it last ran for long.
    let mut failures = 0;
    for one in all.iter().filter(|one| one.name == ran.name) {
        let lived = one.ended.as_ref().map_or(0, |ended| ended.at - one.started);
        if one.started > 0 && lived >= CALM_S {
            break;
        }
        failures += 1;
    }
    // The first time at once.
    let pause =
        if failures <= 1 { 0 } else { (PAUSE_MIN_S << (failures - 2).min(5)).min(PAUSE_MAX_S) };
    Some(ended.at + pause)
}

/// Seconds that its containers have to end.
pub(super) fn grace_of(pod: &Value) -> i64 {
    pod["spec"]["terminationGracePeriodSeconds"].as_i64().unwrap_or(30)
}

fn until(at: i64, now: i64) -> Duration {
    Duration::from_secs(u64::try_from(at - now).unwrap_or(0))
}

/// Decides; `now` in seconds since 1970. Without a pod, everything of it goes.
pub(crate) fn next(pod: Option<&Value>, seen: &Seen, memory: &Memory, now: i64) -> Step {
    let Some(pod) = pod.filter(|pod| !is_terminating(pod)) else {
        let grace_s =
            pod.and_then(|pod| pod["metadata"]["deletionGracePeriodSeconds"].as_i64()).unwrap_or(1);
        return if seen.runs() {
            Step::StopAll { grace_s }
        } else if let Some(sandbox) = seen.sandboxes.first() {
            Step::Clear { sandbox: sandbox.id.clone() }
        } else {
            Step::Done
        };
    };
    if ["Succeeded", "Failed"].contains(&text(pod, "status.phase")) {
        let open = seen.sandboxes.iter().find(|sandbox| sandbox.is_ready);
        return match open {
            _ if seen.runs() => Step::StopAll { grace_s: grace_of(pod) },
            Some(sandbox) => Step::Close { sandbox: sandbox.id.clone() },
            None => Step::Rest(None),
        };
    }
    let policy = text(pod, "spec.restartPolicy");
    let of_name = latest(&seen.containers);
    if let Some(deadline) = deadline(pod, now) {
        return if seen.runs() {
            Step::StopAll { grace_s: grace_of(pod) }
        } else {
            Step::Rest(Some(deadline))
        };
    }
    let is_over = |one: &Value| {
        let ran = of_name.get(text(one, "name"));
        ran.is_some_and(|ran| ran.ended.is_some() && again(policy, ran, &seen.containers).is_none())
    };
    let Some(sandbox) = seen.sandbox() else {
        // Without a need for one, none is made: all has been done.
        if items(pod, "spec.containers").all(is_over) && !of_name.is_empty() {
            return Step::Rest(None);
        }
        if let Some(old) = seen.sandboxes.first().filter(|_| seen.runs()) {
            return Step::Clear { sandbox: old.id.clone() };
        }
        if let Some(trouble) = memory.troubles.get("").filter(|trouble| trouble.until > now) {
            return Step::Rest(Some(until(trouble.until, now)));
        }
        let attempt = seen.sandboxes.first().map_or(0, |sandbox| sandbox.attempt + 1);
        return Step::Shelter { attempt };
    };
    // Old sandboxes go once there is a new one.
    if let Some(old) = seen.sandboxes.iter().find(|one| one.id != sandbox.id) {
        return Step::Clear { sandbox: old.id.clone() };
    }
    let sick = |one: &&Ran| {
        one.is_running && memory.probed.get(&one.id).is_some_and(|probed| probed.is_sick)
    };
    if let Some(sick) = seen.containers.iter().find(sick) {
        return Step::Stop { id: sick.id.clone(), name: sick.name.clone(), why: "its probe fails" };
    }
    let mut rest: Option<Duration> = None;
    for container in items(pod, "spec.initContainers") {
        let name = text(container, "name");
        let stays = text(container, "restartPolicy") == "Always";
        let own = if stays {
            "Always"
        } else if policy == "Always" {
            "OnFailure"
        } else {
            policy
        };
        match of_name.get(name) {
            Some(ran) if ran.is_running => {
                let is_started = memory.probed.get(&ran.id).is_some_and(|probed| probed.is_started);
                if !stays || !is_started {
                    return Step::Rest(rest);
                }
            }
            Some(ran) if ran.ended.as_ref().is_some_and(|ended| ended.code == 0) && !stays => {}
            known => match begin(pod, name, own, known.copied(), seen, memory, now, INIT) {
                Ok(step) => return step,
                // It has failed for good: so has the pod.
                Err(None) => return Step::Rest(None),
                Err(Some(pause)) if !stays => return Step::Rest(Some(pause)),
                Err(Some(pause)) => rest = Some(rest.map_or(pause, |known| known.min(pause))),
            },
        }
    }
    for container in items(pod, "spec.containers") {
        let name = text(container, "name");
        let known = of_name.get(name).copied();
        if known.is_some_and(|ran| ran.is_running) {
            continue;
        }
        match begin(pod, name, policy, known, seen, memory, now, MAIN) {
            Ok(step) => return step,
            Err(Some(pause)) => rest = Some(rest.map_or(pause, |known| known.min(pause))),
            Err(None) => {}
        }
    }
    // What somebody adds to look into the pod runs once.
    let is_new = |one: &&Value| !of_name.contains_key(text(one, "name"));
    for container in items(pod, ADDED).filter(is_new) {
        match begin(pod, text(container, "name"), "Never", None, seen, memory, now, ADDED) {
            Ok(step) => return step,
            Err(pause) => rest = [rest, pause].into_iter().flatten().min(),
        }
    }
    Step::Rest(rest)
}

/// Starts a container that does not run, or says when it may; `None` if never.
#[expect(clippy::too_many_arguments, reason = "all that decides about one container")]
fn begin(
    pod: &Value,
    name: &str,
    policy: &str,
    known: Option<&Ran>,
    seen: &Seen,
    memory: &Memory,
    now: i64,
    list: &'static str,
) -> Result<Step, Option<Duration>> {
    if let Some(trouble) = memory.troubles.get(name).filter(|trouble| trouble.until > now) {
        return Err(Some(until(trouble.until, now)));
    }
    let attempt = match known {
        None => ran_before(pod, name),
        Some(ran) if ran.ended.is_none() => ran.attempt + 1,
        Some(ran) => match again(policy, ran, &seen.containers) {
            None => return Err(None),
            Some(at) if at > now => return Err(Some(until(at, now))),
            Some(_) => ran.attempt + 1,
        },
    };
    Ok(Step::Start { name: name.to_owned(), attempt, list })
}

/// The number of the next start of a container whose earlier ones are gone with their sandbox.
fn ran_before(pod: &Value, name: &str) -> u32 {
    let all =
        items(pod, "status.containerStatuses").chain(items(pod, "status.initContainerStatuses"));
    let mut own =
        all.filter(|status| text(status, "name") == name && status["containerID"].is_string());
    let count = own.next().and_then(|status| status["restartCount"].as_u64());
    count.and_then(|count| u32::try_from(count + 1).ok()).unwrap_or(0)
}

/// The pod may not run any longer: look again in a while. `None` while it may.
fn deadline(pod: &Value, now: i64) -> Option<Duration> {
    let limit = pod["spec"]["activeDeadlineSeconds"].as_i64()?;
    let started = tripod_kube_api::time::parse(text(pod, "status.startTime"))?;
    (now - started >= limit).then_some(Duration::from_secs(30))
}

/// Why a container that does not run waits, for people; with when it ended last.
pub(crate) fn waits_after_end(policy: &str, ran: &Ran, all: &[Ran], now: i64) -> Option<i64> {
    again(policy, ran, all).filter(|at| *at > now)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(policy: &str) -> Value {
        json!({"metadata": {"name": "p"}, "spec": {"restartPolicy": policy,
            "initContainers": [{"name": "first"}], "containers": [{"name": "a"}, {"name": "b"}]}})
    }

    fn ran(name: &str, attempt: u32, end: Option<(i32, i64)>) -> Ran {
        Ran {
            id: format!("{name}{attempt}"),
            name: name.to_owned(),
            attempt,
            is_running: end.is_none(),
            started: 100,
            ended: end.map(|(code, at)| Ended { code, at, ..Ended::default() }),
            ..Ran::default()
        }
    }

    fn seen(containers: Vec<Ran>) -> Seen {
        let sandbox = Sandbox { id: "s".into(), is_ready: true, ..Sandbox::default() };
        Seen { sandboxes: vec![sandbox], containers }
    }

    fn start(name: &str, attempt: u32, is_init: bool) -> Step {
        Step::Start { name: name.into(), attempt, list: if is_init { INIT } else { MAIN } }
    }

    #[test]
    fn a_pod_begins_with_its_sandbox_then_one_init_container_after_the_other() {
        let (pod, memory) = (pod("Always"), Memory::default());
        let next = |seen: &Seen| next(Some(&pod), seen, &memory, 200);
        assert_eq!(next(&Seen::default()), Step::Shelter { attempt: 0 });
        assert_eq!(next(&seen(vec![])), start("first", 0, true));
        assert_eq!(next(&seen(vec![ran("first", 0, None)])), Step::Rest(None));
        let first = ran("first", 0, Some((0, 150)));
        assert_eq!(next(&seen(vec![first.clone()])), start("a", 0, false));
        assert_eq!(next(&seen(vec![first.clone(), ran("a", 0, None)])), start("b", 0, false));
        assert_eq!(
            next(&seen(vec![first, ran("a", 0, None), ran("b", 0, None)])),
            Step::Rest(None)
        );
    }

    #[test]
    fn what_is_added_runs_once() {
        let mut pod = pod("Always");
        pod["spec"]["ephemeralContainers"] = json!([{ "name": "look" }]);
        let all = vec![ran("first", 0, Some((0, 150))), ran("a", 0, None), ran("b", 0, None)];
        let next = |containers| next(Some(&pod), &seen(containers), &Memory::default(), 200);
        let start = Step::Start { name: "look".into(), attempt: 0, list: ADDED };
        assert_eq!(next(all.clone()), start);
        assert_eq!(next([all, vec![ran("look", 0, Some((1, 190)))]].concat()), Step::Rest(None));
    }

    #[test]
    fn what_ends_runs_again_as_its_policy_says_each_time_later() {
        let memory = Memory::default();
        let first = ran("first", 0, Some((0, 150)));
        let with = |policy: &str, ends: Vec<Ran>, now| {
            let all = [vec![first.clone(), ran("b", 0, None)], ends].concat();
            next(Some(&pod(policy)), &seen(all), &memory, now)
        };
        let once = || vec![ran("a", 0, Some((1, 200)))];
        assert_eq!(with("Always", once(), 200), start("a", 1, false), "the first time at once");
        assert_eq!(with("Never", once(), 200), Step::Rest(None));
        assert_eq!(with("OnFailure", vec![ran("a", 0, Some((0, 200)))], 200), Step::Rest(None));
        let twice = || vec![ran("a", 1, Some((1, 210))), ran("a", 0, Some((1, 200)))];
        assert_eq!(with("Always", twice(), 212), Step::Rest(Some(Duration::from_secs(8))));
        assert_eq!(with("Always", twice(), 220), start("a", 2, false));
        let long = || vec![ran("a", 5, Some((1, 5000)))];
        assert_eq!(with("Always", long(), 5000), start("a", 6, false), "it ran for long");
    }

    #[test]
    fn a_pod_that_is_to_go_ends_and_leaves_nothing() {
        let mut pod = pod("Always");
        pod["metadata"]["deletionTimestamp"] = "1970-01-01T00:00:00Z".into();
        pod["metadata"]["deletionGracePeriodSeconds"] = 5.into();
        let next = |seen: &Seen| next(Some(&pod), seen, &Memory::default(), 0);
        assert_eq!(next(&seen(vec![ran("a", 0, None)])), Step::StopAll { grace_s: 5 });
        assert_eq!(
            next(&seen(vec![ran("a", 0, Some((0, 1)))])),
            Step::Clear { sandbox: "s".into() }
        );
        assert_eq!(next(&Seen::default()), Step::Done);
    }

    #[test]
    fn a_sick_container_is_stopped_and_a_lost_sandbox_replaced() {
        let first = ran("first", 0, Some((0, 150)));
        let all = seen(vec![first, ran("a", 0, None), ran("b", 0, None)]);
        let mut memory = Memory::default();
        memory.probed.insert("a0".into(), Probed { is_sick: true, ..Probed::default() });
        assert!(
            matches!(next(Some(&pod("Always")), &all, &memory, 200), Step::Stop { name, .. } if name == "a")
        );
        let mut lost = all;
        lost.sandboxes[0].is_ready = false;
        assert_eq!(
            next(Some(&pod("Always")), &lost, &memory, 200),
            Step::Clear { sandbox: "s".into() }
        );
        lost.containers = vec![ran("a", 0, Some((255, 190)))];
        assert_eq!(next(Some(&pod("Always")), &lost, &memory, 200), Step::Shelter { attempt: 1 });
    }
}
