//! The expressions of a ValidatingAdmissionPolicy, which share inputs, variables and a budget.

use std::rc::Rc;

use kube_cel::cel::Value as Scalar;
use serde_json::Value as Json;

use super::{
    COST_MAX, Error, Program, eval,
    value::{Meter, Value},
};

/// The names that expressions can use: the inputs, and then the policy's own variables.
const NAMES: [&str; 6] =
    ["object", "oldObject", "request", "namespaceObject", "params", "variables"];

/// An expression and its source. One that does not compile fails whenever it is evaluated.
#[derive(Debug)]
pub struct Expression {
    /// The text, for messages.
    pub source: String,
    program: Result<Program, Error>,
}

impl Expression {
    /// Compiles `source`.
    #[must_use]
    pub fn new(source: &str) -> Self {
        Self { source: source.to_owned(), program: Program::compile(source, &NAMES) }
    }

    /// Returns why the expression does not compile.
    #[must_use]
    pub fn error(&self) -> Option<&Error> {
        self.program.as_ref().err()
    }
}

/// The values with which a policy is evaluated once.
pub struct Scope<'a> {
    inputs: Vec<Value<'a>>,
    variables: Rc<Vec<(Value<'a>, Value<'a>)>>,
    /// The depth of the deepest variable.
    depth: usize,
    /// The remaining cost of all expressions, each of which may also use at most [`COST_MAX`].
    pub budget: usize,
}

impl<'a> Scope<'a> {
    /// Creates a scope from `object`, `oldObject`, `request`, `namespaceObject` and `params`, each of
    /// which is an object or null.
    #[must_use]
    pub fn new(inputs: [&'a Json; 5], budget: usize) -> Self {
        let wrap = |input: &'a Json| match input {
            Json::Object(_) => Value::Json(input, None),
            _ => Value::Scalar(Scalar::Null),
        };
        Self { inputs: inputs.map(wrap).into(), variables: Rc::default(), depth: 0, budget }
    }

    /// Evaluates `variables.NAME`. If that fails, so do the expressions that read it.
    pub fn define(&mut self, name: &'a str, expression: &'a Expression) {
        let value = self.evaluate(expression).unwrap_or_else(|error| {
            let cause = format!("composited variable {name:?} fails to evaluate: {error}");
            Value::Failed(Rc::new(Error::Evaluation(format!("{cause:.500}"))))
        });
        self.depth = self.depth.max(value.depth());
        Rc::make_mut(&mut self.variables).push((Value::Str(name), value));
    }

    /// Evaluates a condition.
    ///
    /// # Errors
    /// [`Error`] if the expression does not compile, fails, costs too much or yields no boolean.
    pub fn test(&mut self, expression: &'a Expression) -> Result<bool, Error> {
        self.evaluate(expression)?.to_bool()
    }

    /// Evaluates an expression to a string, which is empty for null.
    ///
    /// # Errors
    /// [`Error`] if the expression does not compile, fails, costs too much or yields another type.
    pub fn text(&mut self, expression: &'a Expression) -> Result<String, Error> {
        match self.evaluate(expression)? {
            Value::Scalar(Scalar::Null) => Ok(String::new()),
            value => Ok(value.to_str()?.to_owned()),
        }
    }

    fn evaluate(&mut self, expression: &'a Expression) -> Result<Value<'a>, Error> {
        let program = expression.program.as_ref().map_err(Error::clone)?;
        let values =
            [&self.inputs[..], &[Value::Map(Rc::clone(&self.variables), self.depth + 1)]].concat();
        let limit = COST_MAX.min(self.budget);
        let mut meter = Meter { left: limit };
        let result = eval::evaluate_with(&program.root, values, &mut meter);
        self.budget -= limit - meter.left;
        result
    }
}
