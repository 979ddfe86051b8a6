//! Who wrote which field: `metadata.managedFields`, and server-side apply, which follows from it.
//!
//! A manager that applies owns the fields of what he applied last: what he leaves out goes, unless others have it too, and
//! what others have otherwise is a conflict. Everybody else owns what he changed.
//!
//! Source: <https://kubernetes.io/docs/reference/using-api/server-side-apply/>.

mod fields;
mod walk;

use serde_json::{Map, Value, json};

pub use fields::Fields;
use walk::{Place, compare, merge, of, prune};

use crate::{
    defaults::take_text,
    meta::{inner, items, text},
    schema::Type,
    status::Status,
};

/// Managers that only update; the oldest become one beyond this number, as in Kubernetes.
const UPDATERS_MAX: usize = 10;
const ANCIENT: &str = "ancient-changes";
/// Who had everything that nobody was written down for.
const BEFORE: &str = "before-first-apply";
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// The subresource whose fields are managed apart from all others.
const STATUS: &str = "status";
/// The manager that takes over what client-side apply wrote.
const KUBECTL: &str = "kubectl";
/// Fields of `metadata` that are the server's.
const SERVERS: [&str; 10] = [
    "name",
    "namespace",
    "creationTimestamp",
    "selfLink",
    "uid",
    "generation",
    "managedFields",
    "resourceVersion",
    "generateName",
    "deletionTimestamp",
];

/// Who writes, and when.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Manager {
    /// As he calls himself.
    pub name: String,
    /// The version that he speaks.
    pub api_version: String,
    /// The subresource through which he writes, or empty.
    pub subresource: String,
    /// The time, as objects have it.
    pub time: String,
}

/// What one manager has.
#[derive(Clone, Debug)]
struct Entry {
    manager: String,
    applies: bool,
    api_version: String,
    subresource: String,
    time: String,
    fields: Fields,
}

impl Entry {
    fn parse(value: &Value) -> Option<Self> {
        let part = |field: &str| text(value, field).to_owned();
        let fields = Fields::parse(&value["fieldsV1"]);
        (!fields.is_empty()).then(|| Self {
            manager: part("manager"),
            applies: text(value, "operation") == "Apply",
            api_version: part("apiVersion"),
            subresource: part("subresource"),
            time: part("time"),
            fields,
        })
    }

    fn new(by: &Manager, applies: bool, fields: Fields) -> Self {
        Self {
            manager: by.name.clone(),
            applies,
            api_version: by.api_version.clone(),
            subresource: by.subresource.clone(),
            time: by.time.clone(),
            fields,
        }
    }

    fn json(&self) -> Value {
        let mut entry = json!({
            "manager": self.manager, "operation": if self.applies { "Apply" } else { "Update" },
            "apiVersion": self.api_version, "fieldsType": "FieldsV1", "fieldsV1": self.fields.json(),
        });
        for (field, value) in [("subresource", &self.subresource), ("time", &self.time)] {
            if !value.is_empty() {
                entry[field] = value.as_str().into();
            }
        }
        entry
    }

    /// As conflicts name him.
    fn shown(&self) -> String {
        let subresource = if self.subresource.is_empty() {
            String::new()
        } else {
            format!(" with subresource {:?}", self.subresource)
        };
        let version =
            if self.applies { String::new() } else { format!(" using {}", self.api_version) };
        format!("{:?}{subresource}{version}", self.manager)
    }
}

fn entries(object: &Value) -> Vec<Entry> {
    items(object, "metadata.managedFields").filter_map(Entry::parse).collect()
}

fn set_entries(object: &mut Value, entries: &[Entry]) {
    let meta = inner(object, "metadata");
    let entries: Vec<Value> =
        entries.iter().filter(|one| !one.fields.is_empty()).map(Entry::json).collect();
    if entries.is_empty() {
        meta.remove("managedFields");
    } else {
        meta.insert("managedFields".to_owned(), entries.into());
    }
}

/// What managers can have of an object: through `status` only that, else all but that.
fn plain(object: &Value, subresource: &str) -> Value {
    if subresource == STATUS {
        return part_of(object, STATUS);
    }
    let mut plain = object.as_object().cloned().unwrap_or_default();
    for field in ["apiVersion", "kind", "status"] {
        plain.remove(field);
    }
    if let Some(Value::Object(meta)) = plain.get_mut("metadata") {
        SERVERS.iter().for_each(|field| {
            meta.remove(*field);
        });
        if meta.is_empty() {
            plain.remove("metadata");
        }
    }
    Value::Object(plain)
}

/// An object with nothing but one of its fields.
fn part_of(object: &Value, field: &str) -> Value {
    object.get(field).map_or_else(|| json!({}), |value| json!({ field: value }))
}

fn fields_of(object: &Value, subresource: &str, place: Place) -> Fields {
    let plain = plain(object, subresource);
    if plain.as_object().is_some_and(Map::is_empty) { Fields::default() } else { of(&plain, place) }
}

/// Writes down who made an object or changed it; `old` is null for a new one.
pub fn track(old: &Value, new: &mut Value, shape: &'static Type, by: &Manager) {
    let place = Place::root(shape);
    let nobody =
        items(new, "metadata.managedFields").all(|one| one.as_object().is_some_and(Map::is_empty));
    let is_reset = new["metadata"]["managedFields"].is_array() && nobody;
    let mut entries = match entries(new) {
        own if !own.is_empty() || is_reset => own,
        _ => entries(old),
    };
    let before = if old.is_null() { json!({}) } else { plain(old, "") };
    let (changed, gone) = compare(&before, &plain(new, ""), place);
    if is_reset || changed.is_empty() && gone.is_empty() {
        set_entries(new, &entries);
        return;
    }
    let is_his = |one: &Entry| {
        one.manager == by.name
            && !one.applies
            && one.api_version == by.api_version
            && one.subresource == by.subresource
    };
    for entry in &mut entries {
        entry.fields = entry.fields.without(&gone);
        if !is_his(entry) {
            entry.fields = entry.fields.without(&changed);
        }
    }
    match entries.iter().position(is_his) {
        Some(place) => {
            let mut entry = entries.remove(place);
            entry.fields = entry.fields.with(&changed);
            entry.time.clone_from(&by.time);
            entries.push(entry);
        }
        None => entries.push(Entry::new(by, false, changed)),
    }
    bound(&mut entries);
    set_entries(new, &entries);
}

/// Makes one manager of the oldest where there are too many.
fn bound(entries: &mut Vec<Entry>) {
    let updaters = |entries: &[Entry]| {
        entries.iter().filter(|one| !one.applies && !one.fields.is_empty()).count()
    };
    entries.retain(|one| !one.fields.is_empty());
    while updaters(entries) > UPDATERS_MAX {
        let mut old =
            entries.iter().enumerate().filter(|(_, one)| !one.applies).map(|(place, _)| place);
        let (Some(first), Some(second)) = (old.next(), old.next()) else { return };
        let gone = entries.remove(second);
        let kept = &mut entries[first];
        kept.fields = std::mem::take(&mut kept.fields).with(&gone.fields);
        ANCIENT.clone_into(&mut kept.manager);
        kept.time = gone.time;
    }
}

/// Applies a configuration to an object; `live` is null where there is none yet.
///
/// # Errors
/// `Conflict`, if it would change what others have and `force` is not set.
pub fn apply(
    live: &Value,
    applied: &Value,
    shape: &'static Type,
    by: &Manager,
    force: bool,
) -> Result<Value, Status> {
    let place = Place::root(shape);
    let mut entries = entries(live);
    if entries.is_empty() && !live.is_null() {
        let before = Manager { name: BEFORE.to_owned(), ..by.clone() };
        entries.push(Entry::new(&before, false, fields_of(live, "", place)));
    }
    let through = by.subresource.as_str();
    let set = fields_of(applied, through, place);
    let is_his = |one: &Entry| one.manager == by.name && one.applies && one.subresource == through;
    let own_place = entries.iter().position(is_his);
    let known = own_place.map(|place| entries.remove(place));
    let last = known.as_ref().map(|known| known.fields.clone()).unwrap_or_default();
    let owned = entries.iter().fold(set.clone(), |all, one| all.with(&one.fields));
    let part = if through == STATUS { &part_of(applied, STATUS) } else { applied };
    let mut merged = if live.is_null() { part.clone() } else { merge(live, part, place) };
    prune(&mut merged, &last.without(&owned), &owned, place);
    let before = if live.is_null() { json!({}) } else { plain(live, through) };
    let (changed, gone) = compare(&before, &plain(&merged, through), place);
    let allowed = if by.name == KUBECTL { last_applied(live, place) } else { Fields::default() };
    let mut conflicts = Vec::new();
    for entry in &mut entries {
        let lost = entry.fields.shared(&changed);
        let is_refused = !force && !lost.without(&allowed).is_empty();
        if is_refused {
            conflicts.extend(
                lost.without(&allowed).paths().into_iter().map(|path| (entry.shown(), path)),
            );
        }
        entry.fields = entry.fields.without(&lost).without(&gone);
    }
    if !conflicts.is_empty() {
        return Err(Status::apply_conflict(&conflicts));
    }
    let is_same = changed.is_empty() && gone.is_empty() && set == last;
    let time = known.filter(|_| is_same).map_or_else(|| by.time.clone(), |known| known.time);
    // Where nothing changes, the order does not either: nobody has to write it.
    let place = own_place.filter(|_| is_same).unwrap_or(entries.len());
    entries.insert(place, Entry { time, ..Entry::new(by, true, set) });
    if by.name == KUBECTL && merged["metadata"]["annotations"][LAST_APPLIED].is_string() {
        merged["metadata"]["annotations"][LAST_APPLIED] = format!("{applied}\n").into();
    }
    set_entries(&mut merged, &entries);
    Ok(merged)
}

/// Fields that still have the value which client-side apply gave them.
fn last_applied(live: &Value, place: Place) -> Fields {
    let text = live["metadata"]["annotations"][LAST_APPLIED].as_str();
    let Some(mut applied) = text.and_then(|text| serde_json::from_str::<Value>(text).ok()) else {
        return Fields::default();
    };
    if applied["kind"] == "Secret" {
        take_text(&mut applied);
    }
    let (changed, gone) = compare(&plain(&applied, ""), &plain(live, ""), place);
    fields_of(&applied, "", place).without(&changed).without(&gone)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn by(name: &str) -> Manager {
        let time = "1970-01-01T00:00:00Z".to_owned();
        Manager { name: name.to_owned(), api_version: "v1".to_owned(), time, ..Manager::default() }
    }

    fn map(data: Value) -> Value {
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": data})
    }

    fn shape(name: &str) -> &'static Type {
        Type::named(name).unwrap()
    }

    #[test]
    fn a_manager_keeps_what_he_applies_and_loses_what_he_leaves_out() {
        let of = shape("core.v1.ConfigMap");
        let first =
            apply(&Value::Null, &map(json!({"a": "1", "b": "2"})), of, &by("one"), false).unwrap();
        let mut patched = first.clone();
        patched["data"]["c"] = "3".into();
        track(&first, &mut patched, of, &by("other"));
        let second = apply(&patched, &map(json!({"a": "1"})), of, &by("one"), false).unwrap();
        assert_eq!(second["data"], json!({"a": "1", "c": "3"}));
        let owners: Vec<&str> =
            items(&second, "metadata.managedFields").map(|one| text(one, "manager")).collect();
        assert_eq!(owners, ["other", "one"]);
    }

    #[test]
    fn a_status_is_applied_apart_from_the_rest() {
        let of = shape("core.v1.Service");
        let service = |fields: Value| {
            let mut service =
                json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "a"}});
            service.as_object_mut().unwrap().append(&mut fields.as_object().unwrap().clone());
            service
        };
        let through = Manager { subresource: "status".to_owned(), ..by("one") };
        let spec = service(json!({"spec": {"type": "LoadBalancer"}}));
        let first = apply(&Value::Null, &spec, of, &by("one"), false).unwrap();
        let known =
            service(json!({"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}}));
        let second = apply(&first, &known, of, &through, false).unwrap();
        assert_eq!(second["status"], known["status"]);
        assert_eq!(second["spec"], spec["spec"], "it is another entry of the same manager");
        let third = apply(&second, &service(json!({"status": {}})), of, &through, false).unwrap();
        assert!(third["status"]["loadBalancer"]["ingress"].is_null(), "{third}");
    }

    #[test]
    fn what_another_has_otherwise_is_a_conflict_unless_forced() {
        let of = shape("core.v1.ConfigMap");
        let mut live = map(json!({"a": "1"}));
        track(&Value::Null, &mut live, of, &by("kubectl-create"));
        let other = map(json!({"a": "2"}));
        let refused = apply(&live, &other, of, &by("one"), false).unwrap_err();
        assert_eq!(
            refused.message,
            "Apply failed with 1 conflict: conflict with \"kubectl-create\" using v1: .data.a"
        );
        let forced = apply(&live, &other, of, &by("one"), true).unwrap();
        assert_eq!(forced["data"]["a"], "2");
        assert!(
            apply(&forced, &other, of, &by("two"), false).is_ok(),
            "the same value may have two owners"
        );
    }

    #[test]
    fn containers_of_two_managers_stay_apart() {
        let of = shape("core.v1.Pod");
        let pod = |name: &str, image: &str| json!({"spec": {"containers": [{"name": name, "image": image}]}});
        let one = apply(&Value::Null, &pod("a", "1"), of, &by("one"), false).unwrap();
        let both = apply(&one, &pod("b", "1"), of, &by("two"), false).unwrap();
        let both = apply(&both, &pod("a", "2"), of, &by("one"), false).unwrap();
        assert_eq!(
            both["spec"]["containers"],
            json!([{"name": "a", "image": "2"}, {"name": "b", "image": "1"}])
        );
        let left =
            apply(&both, &json!({"spec": {"hostname": "x"}}), of, &by("two"), false).unwrap();
        assert_eq!(left["spec"]["containers"], json!([{"name": "a", "image": "2"}]));
    }

    #[test]
    fn kubectl_takes_over_what_it_applied_in_the_client() {
        let of = shape("core.v1.ConfigMap");
        let mut live = map(json!({"a": "1"}));
        live["metadata"]["annotations"] = json!({LAST_APPLIED: map(json!({"a": "1"})).to_string()});
        track(&Value::Null, &mut live, of, &by("kubectl-client-side-apply"));
        assert!(apply(&live, &map(json!({"a": "2"})), of, &by("kubectl"), false).is_ok());
        live["data"]["a"] = "3".into();
        assert!(apply(&live, &map(json!({"a": "2"})), of, &by("kubectl"), false).is_err());
    }

    #[test]
    fn text_of_a_secret_belongs_to_whoever_has_its_bytes() {
        let of = shape("core.v1.Secret");
        let secret = |text: &str| json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "a"}, "stringData": {"a": text}});
        let mut live = secret("1");
        live["metadata"]["annotations"] = json!({LAST_APPLIED: secret("1").to_string()});
        take_text(&mut live);
        track(&Value::Null, &mut live, of, &by("kubectl-client-side-apply"));
        let mut applied = secret("2");
        take_text(&mut applied);
        let new = apply(&live, &applied, of, &by("kubectl"), false).unwrap();
        assert_eq!(new["data"], json!({"a": "Mg=="}));
    }
}
