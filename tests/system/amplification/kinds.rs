//! The kinds that the server lets a client create, from its discovery and OpenAPI documents.

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use tripod_test_support::{
    fields::{Field, Type},
    tenants::Fixture,
};

pub(super) struct Kind {
    /// Such as `/apis/apps/v1`.
    prefix: String,
    pub(super) plural: String,
    pub(super) is_namespaced: bool,
    /// A small object that is valid, but has no name.
    pub(super) seed: Value,
    /// Its lists, maps and strings.
    pub(super) fields: Vec<Field>,
}

impl Kind {
    /// Returns the path of its collection.
    pub(super) fn path(&self, namespace: &str) -> String {
        let scope =
            if self.is_namespaced { format!("/namespaces/{namespace}") } else { String::new() };
        format!("{}{scope}/{}", self.prefix, self.plural)
    }
}

/// Defines a custom resource with each sort of list and map, defaults and a rule.
async fn define_widgets(fixture: &Fixture) -> Result<()> {
    let object = |properties: Value| json!({ "type": "object", "properties": properties });
    let list = |items: &Value, sort: &str| json!({ "type": "array", "items": items, "x-kubernetes-list-type": sort });
    let nest = |inner, _| json!({ "type": "object", "default": {}, "properties": { "a": inner } });
    let defaults = |depth| (0..depth).fold(json!({ "type": "integer", "default": 1 }), nest);
    let text = json!({ "type": "string" });
    let named = json!({ "type": "object", "required": ["name"], "properties": { "name": text } });
    let (mut keyed, mut checked) = (list(&named, "map"), list(&text, "atomic"));
    keyed["x-kubernetes-list-map-keys"] = json!(["name"]);
    checked["maxItems"] = 100_000.into();
    checked["x-kubernetes-validations"] = json!([{ "rule": "self.all(it, it != 'b')" }]);
    let free = json!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true });
    let mut deep = free.clone();
    deep["default"] = (0..20).fold(json!(1), |inner, _| json!({ "a": inner }));
    let part = object(json!({
        "set": list(&text, "set"), "keyed": keyed, "checked": checked, "free": list(&free, "atomic"),
        "defaulted": list(&defaults(1), "atomic"), "nested": list(&defaults(4), "atomic"),
        "deep": list(&object(json!({ "a": deep })), "atomic"),
        "map": { "type": "object", "additionalProperties": defaults(2) },
    }));
    let definition = json!({ "metadata": { "name": "widgets.example.com" }, "spec": {
        "group": "example.com", "scope": "Namespaced", "names": { "plural": "widgets", "kind": "Widget" },
        "versions": [{
            "name": "v1", "served": true, "storage": true, "subresources": { "status": {} },
            "schema": { "openAPIV3Schema": object(json!({ "spec": part, "status": part })) },
        }],
    } });
    fixture
        .call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
        .await?;
    fixture.call("GET", "/openapi/v3/apis/example.com/v1", Value::Null).await.map(drop)
}

pub(super) async fn all(fixture: &Fixture) -> Result<Vec<Kind>> {
    define_widgets(fixture).await?;
    let (index, mut kinds) = (fixture.call("GET", "/openapi/v3", Value::Null).await?, Vec::new());
    let roots = index["paths"].as_object().context("no paths")?.keys();
    for root in roots.filter(|root| *root == "api/v1" || root.matches('/').count() == 2) {
        let discovery = fixture.call("GET", &format!("/{root}"), Value::Null).await?;
        let document = fixture.call("GET", &format!("/openapi/v3/{root}"), Value::Null).await?;
        let schemas = &document["components"]["schemas"];
        let api_version = root.split_once('/').context("no version")?.1;
        let version = api_version.rsplit('/').next().unwrap_or(api_version);
        for resource in discovery["resources"].as_array().context("no resources")? {
            let (plural, kind) = (resource["name"].as_str().context("no name")?, &resource["kind"]);
            let verbs = resource["verbs"].as_array().context("no verbs")?;
            // A kind that is always rejected must not stand in for others with the same fields.
            let is_rejected = plural == "mutatingadmissionpolicies";
            if is_rejected || plural.contains('/') || !verbs.contains(&"create".into()) {
                continue;
            }
            let suffix = format!(".{version}.{}", kind.as_str().context("no kind")?);
            let mut names = schemas.as_object().into_iter().flat_map(|all| all.keys());
            let schema = Type::named(
                schemas,
                names.find(|it| it.ends_with(&suffix)).context(suffix.clone())?,
            );
            let mut seed = schema.placeholder();
            (seed["apiVersion"], seed["kind"]) = (api_version.into(), kind.clone());
            kinds.push(Kind {
                prefix: format!("/{root}"),
                plural: plural.to_owned(),
                is_namespaced: resource["namespaced"] == true,
                fields: schema.growable_fields(&seed),
                seed,
            });
        }
    }
    Ok(kinds)
}
