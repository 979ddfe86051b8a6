//! Common Expression Language, for `x-kubernetes-validations`, webhooks and admission policies.
//!
//! The `cel` crate parses expressions, and it and `kube-cel` provide the function library. Their
//! interpreter cannot be metered or interrupted, so this module walks the syntax tree itself.
//!
//! Invariants:
//! - every step is charged before it runs, in proportion to its time and memory, so an evaluation
//!   ends after at most [`COST_MAX`] units;
//! - no expression or input overflows the stack or panics the caller.
//!
//! Absent: static cost estimation, `authorizer`, and merging `+` for set and map lists.
//! Source: <https://kubernetes.io/docs/reference/using-api/cel/>.

mod check;
mod eval;
mod functions;
pub mod policy;
mod syntax;
#[cfg(test)]
mod tests;
mod value;

use serde_json::Value as Json;

use syntax::Expr;
use value::{Meter, Value};

/// Maximum cost of one evaluation, as in Kubernetes. A unit is one operation, one list element or
/// ten bytes of text.
pub const COST_MAX: usize = 1_000_000;

/// An error compiling or evaluating an expression.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The expression is malformed, too large or does not match the schema.
    #[error("compilation failed: {0}")]
    Compile(String),
    /// The expression names an unknown variable, function or type.
    #[error("compilation failed: undeclared reference to '{0:.100}'")]
    Undeclared(String),
    /// The evaluation was stopped.
    #[error("operation cancelled: actual cost limit exceeded")]
    CostLimit,
    /// A list, map or optional would be nested too deeply for the stack.
    #[error("a value is nested too deeply")]
    TooDeep,
    /// A library function panicked. That is slow and is logged, so the evaluation ends with it.
    #[error("operation cancelled: invalid function arguments")]
    Aborted,
    /// An operator or function was applied to the wrong types.
    #[error("no such overload")]
    NoSuchOverload,
    /// Any other failure, such as a missing key.
    #[error("{0}")]
    Evaluation(String),
}

/// The static type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Type {
    /// Known only at run time.
    Dyn,
    Bool,
    Int,
    Double,
    String,
    Bytes,
    Duration,
    Timestamp,
    List,
    Map,
    Object,
}

/// The schema of a JSON value, which decides its CEL type.
pub(crate) trait Declaration {
    fn cel_type(&self) -> Type;
    /// Returns the schema of an object's field or a map's value.
    fn field(&self, name: &str) -> Option<&dyn Declaration>;
    /// Returns the schema of a list's items or a map's values.
    fn element(&self) -> Option<&dyn Declaration>;
    /// Returns whether the order of a list's items is insignificant.
    fn is_unordered(&self) -> bool;
    /// Returns whether an object's undeclared fields count for equality.
    fn preserves_unknown_fields(&self) -> bool;
}

/// The value of a variable.
#[derive(Clone, Copy)]
pub(crate) struct Binding<'a> {
    pub(crate) value: Option<&'a Json>,
    pub(crate) declaration: Option<&'a dyn Declaration>,
    /// Whether the variable has an optional type. Otherwise an absent value is null.
    pub(crate) is_optional: bool,
}

/// A compiled expression.
#[derive(Debug)]
pub struct Program {
    root: Expr,
    /// The declared variables, and whether the expression refers to each.
    variables: Vec<(String, bool)>,
}

impl Program {
    /// Compiles an expression over the named variables.
    ///
    /// # Errors
    /// [`Error::Compile`] for a syntax error or an expression that is too long or too deeply
    /// nested, and [`Error::Undeclared`] for an unknown name.
    pub fn compile(source: &str, variables: &[&str]) -> Result<Self, Error> {
        let (root, used) = syntax::parse(source, variables)?;
        let variables = variables.iter().map(|name| (*name).to_owned()).zip(used).collect();
        let program = Self { root, variables };
        program.check(&vec![None; program.variables.len()])?;
        Ok(program)
    }

    /// Evaluates a condition. A declared variable that is not given is null.
    ///
    /// # Errors
    /// [`Error`] if the evaluation fails, costs more than [`COST_MAX`] or yields no boolean.
    pub fn matches(&self, variables: &[(&str, &Json)]) -> Result<bool, Error> {
        self.test(&self.bind(variables), &mut { COST_MAX })
    }

    /// Evaluates to a string or null, or with `may_be_list` to a list of them. Returns the strings
    /// that are not empty.
    ///
    /// # Errors
    /// [`Error`] if the evaluation fails, costs more than [`COST_MAX`] or yields another type.
    pub fn strings(
        &self,
        variables: &[(&str, &Json)],
        may_be_list: bool,
    ) -> Result<Vec<String>, Error> {
        let mut meter = Meter { left: COST_MAX };
        let value = eval::evaluate(&self.root, &self.bind(variables), &mut meter)?;
        let is_list = may_be_list && value.list_len().is_some();
        let items = if is_list { meter.items(&value)? } else { vec![value].into() };
        let mut strings = Vec::new();
        for item in items.iter().filter(|item| item.type_name() != "null_type") {
            meter.charge_bytes(item.byte_count())?;
            strings.extend(Some(item.to_str()?.to_owned()).filter(|text| !text.is_empty()));
        }
        Ok(strings)
    }

    fn bind<'a>(&self, variables: &[(&str, &'a Json)]) -> Vec<Binding<'a>> {
        let bind = |(declared, _): &(String, bool)| Binding {
            value: variables.iter().find(|(name, _)| name == declared).map(|(_, value)| *value),
            declaration: None,
            is_optional: false,
        };
        self.variables.iter().map(bind).collect()
    }

    /// Returns whether the expression refers to a variable.
    pub(crate) fn uses(&self, variable: &str) -> bool {
        self.variables.iter().any(|(name, is_used)| name == variable && *is_used)
    }

    /// Checks the expression against the schemas of its variables and returns its type.
    pub(crate) fn check(&self, variables: &[Option<&dyn Declaration>]) -> Result<Type, Error> {
        check::check(&self.root, variables).map_err(Error::Compile)
    }

    /// Evaluates a condition and subtracts its cost from `budget`.
    pub(crate) fn test(&self, bindings: &[Binding<'_>], budget: &mut usize) -> Result<bool, Error> {
        self.evaluate(bindings, budget)?.to_bool()
    }

    /// Evaluates to a string and subtracts the cost from `budget`.
    pub(crate) fn text(
        &self,
        bindings: &[Binding<'_>],
        budget: &mut usize,
    ) -> Result<String, Error> {
        Ok(self.evaluate(bindings, budget)?.to_str()?.to_owned())
    }

    fn evaluate<'a>(
        &'a self,
        bindings: &[Binding<'a>],
        budget: &mut usize,
    ) -> Result<Value<'a>, Error> {
        let limit = COST_MAX.min(*budget);
        let mut meter = Meter { left: limit };
        let result = eval::evaluate(&self.root, bindings, &mut meter);
        *budget -= limit - meter.left;
        result
    }
}
