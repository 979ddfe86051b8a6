//! Prunes custom resources: drops fields that the schema does not declare, and nulls that it
//! neither allows nor defaults.

use std::sync::LazyLock;

use serde_json::Value;

use super::{DecodeError, Normalizer, count_object, drop_zero_fraction};
use crate::schema::{Additional, Node, Path, Schema};

/// The schema of a value whose parent allows it without describing it.
static UNSPECIFIED: LazyLock<Node> = LazyLock::new(Node::default);

impl Normalizer {
    pub(super) fn prune(
        &mut self,
        value: &mut Value,
        node: &Node,
        path: &Path<'_>,
    ) -> Result<(), DecodeError> {
        self.prune_value(value, node, false, path)
    }

    /// `in_preserved_list` is set for the items of a list that preserves unknown fields.
    fn prune_value(
        &mut self,
        value: &mut Value,
        node: &Node,
        in_preserved_list: bool,
        path: &Path<'_>,
    ) -> Result<(), DecodeError> {
        let preserves = in_preserved_list || node.preserves_unknown_fields;
        match value {
            Value::Object(fields) => {
                count_object(&mut self.objects)?;
                let mut result = Ok(());
                fields.retain(|name, field| {
                    let kept = self.prune_field(name, field, node, preserves, &path.field(name));
                    kept.unwrap_or_else(|error| {
                        result = Err(error);
                        true
                    })
                });
                result
            }
            Value::Array(items) => {
                let node = node.items.as_deref().unwrap_or(&UNSPECIFIED);
                items.iter_mut().enumerate().try_for_each(|(index, item)| {
                    self.prune_value(item, node, preserves, &path.index(index))
                })
            }
            Value::Number(number) => {
                drop_zero_fraction(number);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Prunes a field of an object with the schema `parent`. Returns whether to keep the field.
    fn prune_field(
        &mut self,
        name: &str,
        value: &mut Value,
        parent: &Node,
        preserves: bool,
        path: &Path<'_>,
    ) -> Result<bool, DecodeError> {
        if parent.is_resource_field(name) {
            match (name, value) {
                (_, Value::Null) => return Ok(false),
                ("metadata", Value::Object(metadata)) => {
                    self.fields(metadata, Schema::object_meta(), path)?;
                }
                ("apiVersion" | "kind", Value::String(_)) => {}
                _ => {
                    let expected = if name == "metadata" { "an object" } else { "a string" };
                    return Err(DecodeError::InvalidValue(format!("{path}: must be {expected}")));
                }
            }
            return Ok(true);
        }
        match parent.child(name) {
            Some(node) if value.is_null() => {
                return Ok(node.is_nullable || node.default_value().is_some());
            }
            Some(node) => self.prune_value(value, node, false, path)?,
            None if !matches!(parent.additional, Additional::Unspecified) => {
                self.prune_value(value, &UNSPECIFIED, false, path)?;
            }
            None if preserves => {}
            None => {
                self.report_unknown(path);
                return Ok(false);
            }
        }
        Ok(true)
    }
}
