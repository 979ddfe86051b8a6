//! The kinds that the server lets a client create, from its discovery and OpenAPI documents.

use anyhow::{Context as _, Result};
use serde_json::Value;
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

pub(super) async fn all(fixture: &Fixture) -> Result<Vec<Kind>> {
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
            if plural.contains('/') || !verbs.contains(&"create".into()) {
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
