//! The declaration of a built-in kind, and the [`Strategy`] that results from it.

use serde_json::{Value, json};

use crate::{
    meta::object_mut,
    resource::Resource,
    resource_info::{ResourceId, ResourceInfo, STORAGE_VERBS, ScalePaths, Subresource},
    status::FieldError,
    strategy::Strategy,
    table,
    validate::Rules,
};

type Mutate = fn(&mut Value);
type Validate = fn(&Value, &mut Vec<FieldError>);
type ValidateUpdate = fn(&Value, &Value, &mut Vec<FieldError>);
type Row = fn(&Value, i64) -> Vec<Value>;

/// A built-in kind in one version.
pub(super) struct Kind {
    info: ResourceInfo,
    strategy: Builtin,
}

/// The functions behind a built-in kind's strategy. The default of each does nothing.
struct Builtin {
    defaults: Mutate,
    resets_status: bool,
    create: Mutate,
    update: fn(&Value, &mut Value),
    /// Fields of `metadata` that a status update may change.
    status_metadata: &'static [&'static str],
    status: fn(&Value, &mut Value, i64),
    delete: fn(&mut Value, i64),
    grace_period: fn(&Value, Option<i64>) -> i64,
    has_own_finalizers: fn(&Value) -> bool,
    rules: Rules,
    /// Checks in addition to `rules`.
    validate: Validate,
    validate_update: ValidateUpdate,
    validate_status: ValidateUpdate,
    warnings: fn(&Value) -> Vec<String>,
    no_effect_warning: Option<String>,
    to_storage: Mutate,
    from_storage: Mutate,
    columns: &'static str,
    row: Row,
}

fn strings(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| (*text).to_owned()).collect()
}

/// Declares a namespaced kind that is stored under its plural name.
pub(super) fn namespaced(api_version: &str, kind: &'static str, plural: &str) -> Kind {
    let (group, version) = api_version.rsplit_once('/').unwrap_or(("", api_version));
    let info = ResourceInfo {
        group: group.to_owned(),
        version: version.to_owned(),
        kind: kind.to_owned(),
        list_kind: format!("{kind}List"),
        plural: plural.to_owned(),
        singular: kind.to_lowercase(),
        verbs: STORAGE_VERBS,
        is_namespaced: true,
        key_prefix: plural.to_owned(),
        builtin_kind: kind,
        ..ResourceInfo::default()
    };
    let strategy = Builtin {
        defaults: |_| {},
        resets_status: false,
        create: |_| {},
        update: |_, _| {},
        status_metadata: &["annotations", "labels"],
        status: |_, _, _| {},
        delete: |_, _| {},
        grace_period: |_, _| 0,
        has_own_finalizers: |_| false,
        rules: Rules::METADATA,
        validate: |_, _| {},
        validate_update: |_, _, _| {},
        validate_status: |_, _, _| {},
        warnings: |_| Vec::new(),
        no_effect_warning: None,
        to_storage: |_| {},
        from_storage: |_| {},
        columns: "Name|Age",
        row: |object, now| vec![table::name(object), table::age(object, now)],
    };
    Kind { info, strategy }
}

/// Declares a cluster-scoped kind that is stored under its plural name.
pub(super) fn cluster_scoped(api_version: &str, kind: &'static str, plural: &str) -> Kind {
    let mut kind = namespaced(api_version, kind, plural);
    kind.info.is_namespaced = false;
    kind
}

impl Kind {
    pub(super) fn key_prefix(mut self, prefix: &str) -> Self {
        prefix.clone_into(&mut self.info.key_prefix);
        self
    }

    /// Objects are only posted and answered, like reviews.
    pub(super) fn not_stored(self) -> Self {
        self.key_prefix("").verbs(&["create"])
    }

    pub(super) fn verbs(mut self, verbs: &'static [&'static str]) -> Self {
        self.info.verbs = verbs;
        self
    }

    pub(super) fn short_names(mut self, names: &[&str]) -> Self {
        self.info.short_names = strings(names);
        self
    }

    pub(super) fn category(mut self, category: &str) -> Self {
        self.info.categories.push(category.to_owned());
        self
    }

    pub(super) fn selectable_fields(mut self, fields: &[&str]) -> Self {
        self.info.selectable_fields = strings(fields);
        self
    }

    pub(super) fn subresource(mut self, subresource: Subresource) -> Self {
        self.info.subresources.push(subresource);
        self.info.subresources.sort_by_key(|subresource| subresource.name);
        self
    }

    /// Adds the `status` subresource. A new object starts with an empty status.
    pub(super) fn status(mut self) -> Self {
        self.strategy.resets_status = true;
        self.subresource(Subresource::STATUS)
    }

    /// Sets the fields of `metadata` that a status update changes too. By default, they are the
    /// labels and annotations.
    pub(super) fn status_metadata(mut self, fields: &'static [&'static str]) -> Self {
        self.strategy.status_metadata = fields;
        self
    }

    /// Adds the `scale` subresource over `spec.replicas` and `status.replicas`.
    pub(super) fn scale(mut self) -> Self {
        self.info.scale_paths = Some(ScalePaths {
            spec_replicas: "spec.replicas".to_owned(),
            status_replicas: "status.replicas".to_owned(),
            label_selector: None,
        });
        self.subresource(Subresource::SCALE)
    }

    /// Adds the `proxy` subresource, whose options have the given kind.
    pub(super) fn proxy(self, options: &'static str) -> Self {
        let verbs = &["create", "delete", "get", "patch", "update"];
        self.subresource(Subresource::of_kind("proxy", ("", "v1", options), verbs))
    }

    pub(super) fn generation(mut self) -> Self {
        self.info.has_generation = true;
        self
    }

    pub(super) fn requires_resource_version(mut self) -> Self {
        self.info.requires_resource_version = true;
        self
    }

    pub(super) fn returns_deleted_object(mut self) -> Self {
        self.info.returns_deleted_object = true;
        self
    }

    pub(super) fn orphans_by_default(mut self) -> Self {
        self.info.orphans_by_default = true;
        self
    }

    pub(super) fn deprecated(mut self, warning: &str) -> Self {
        self.info.deprecation_warning = Some(warning.to_owned());
        self
    }

    /// Warns on every write that objects are only stored.
    pub(super) fn no_effect(mut self, reason: &str) -> Self {
        let warning = format!("{} objects are stored but have no effect: {reason}", self.info.kind);
        self.strategy.no_effect_warning = Some(warning);
        self
    }

    pub(super) fn defaults(mut self, defaults: Mutate) -> Self {
        self.strategy.defaults = defaults;
        self
    }

    pub(super) fn on_create(mut self, create: Mutate) -> Self {
        self.strategy.create = create;
        self
    }

    pub(super) fn on_update(mut self, update: fn(&Value, &mut Value)) -> Self {
        self.strategy.update = update;
        self
    }

    pub(super) fn on_delete(mut self, delete: fn(&mut Value, i64)) -> Self {
        self.strategy.delete = delete;
        self
    }

    pub(super) fn grace_period(mut self, grace_period: fn(&Value, Option<i64>) -> i64) -> Self {
        self.strategy.grace_period = grace_period;
        self
    }

    pub(super) fn own_finalizers(mut self, remain: fn(&Value) -> bool) -> Self {
        self.strategy.has_own_finalizers = remain;
        self
    }

    /// Sets [`Strategy::complete_status`].
    pub(super) fn on_status(mut self, status: fn(&Value, &mut Value, i64)) -> Self {
        self.strategy.status = status;
        self
    }

    /// Sets the validation rules. Without them, only `metadata` is validated.
    pub(super) fn rules(mut self, rules: Rules) -> Self {
        self.strategy.rules = rules;
        self
    }

    /// Sets the rules for every stored version of an object.
    pub(super) fn validate(mut self, validate: Validate) -> Self {
        self.strategy.validate = validate;
        self
    }

    /// Sets the additional rules for updates.
    pub(super) fn validate_update(mut self, validate: ValidateUpdate) -> Self {
        self.strategy.validate_update = validate;
        self
    }

    pub(super) fn validate_status(mut self, validate: ValidateUpdate) -> Self {
        self.strategy.validate_status = validate;
        self
    }

    pub(super) fn warnings(mut self, warnings: fn(&Value) -> Vec<String>) -> Self {
        self.strategy.warnings = warnings;
        self
    }

    pub(super) fn conversion(mut self, to_storage: Mutate, from_storage: Mutate) -> Self {
        (self.strategy.to_storage, self.strategy.from_storage) = (to_storage, from_storage);
        self
    }

    /// Sets the table. `columns` are separated by `|`, and a trailing `+` marks a column that is
    /// shown only with `-o wide`.
    pub(super) fn table(mut self, columns: &'static str, row: Row) -> Self {
        (self.strategy.columns, self.strategy.row) = (columns, row);
        self
    }

    /// Builds the resource. If one of `earlier` has the same key prefix, it is the storage version.
    pub(super) fn build(self, id: ResourceId, earlier: &[Resource]) -> Resource {
        let Self { info, strategy } = self;
        let storage =
            earlier.iter().find(|other| other.is_stored() && other.key_prefix == info.key_prefix);
        let id = storage.map_or(id, |storage| storage.id);
        Resource::builtin(ResourceInfo { id, ..info }, Box::new(strategy), storage.cloned())
    }
}

impl Strategy for Builtin {
    fn apply_defaults(&self, object: &mut Value) {
        (self.defaults)(object);
    }

    fn prepare_for_create(&self, object: &mut Value) {
        if self.resets_status {
            object_mut(object).insert("status".to_owned(), json!({}));
        }
        (self.create)(object);
    }

    fn prepare_for_update(&self, old: &Value, new: &mut Value) {
        (self.update)(old, new);
    }

    fn prepare_for_status_update(&self, mut submitted: Value, object: &mut Value) {
        if !submitted["status"].is_null() {
            object["status"] = submitted["status"].take();
        }
        for field in self.status_metadata {
            match submitted["metadata"][field].take() {
                Value::Object(map) if !map.is_empty() => object["metadata"][field] = map.into(),
                _ => drop(crate::meta::child_object_mut(object, "metadata").remove(*field)),
            }
        }
    }

    fn complete_status(&self, old: &Value, new: &mut Value, now: i64) {
        (self.status)(old, new, now);
    }

    fn prepare_for_delete(&self, object: &mut Value, now: i64) {
        (self.delete)(object, now);
    }

    fn grace_period(&self, object: &Value, requested_s: Option<i64>) -> i64 {
        (self.grace_period)(object, requested_s)
    }

    fn has_own_finalizers(&self, object: &Value) -> bool {
        (self.has_own_finalizers)(object)
    }

    fn validate(&self, object: &Value, errors: &mut Vec<FieldError>) {
        errors.extend(self.rules.validate(object));
        (self.validate)(object, errors);
    }

    fn validate_update(&self, old: &Value, new: &Value, errors: &mut Vec<FieldError>) {
        errors.extend(self.rules.validate_update(old, new));
        (self.validate)(new, errors);
        (self.validate_update)(old, new, errors);
    }

    fn validate_status(&self, old: &Value, new: &Value, errors: &mut Vec<FieldError>) {
        errors.extend(self.rules.validate_status(old, new));
        (self.validate_status)(old, new, errors);
    }

    fn warnings(&self, object: &Value) -> Vec<String> {
        let mut warnings = (self.warnings)(object);
        warnings.extend(self.no_effect_warning.clone());
        warnings
    }

    fn convert_to_storage(&self, object: &mut Value) {
        (self.to_storage)(object);
    }

    fn convert_from_storage(&self, object: &mut Value) {
        (self.from_storage)(object);
    }

    fn columns(&self) -> Value {
        self.columns.split('|').map(table::column).collect()
    }

    fn cells(&self, object: &Value, now: i64) -> Vec<Value> {
        (self.row)(object, now)
    }
}
