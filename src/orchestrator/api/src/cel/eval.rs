//! Evaluates operators, field selection and comprehensions.

use std::{cmp::Ordering, rc::Rc};

use kube_cel::cel::{Value as Scalar, common::ast::operators};

use super::{
    Binding, Error, functions,
    syntax::{Call, Expr, Loop, Macro, Select},
    value::{Meter, Value},
};

pub(super) fn evaluate<'a>(
    expr: &'a Expr,
    bindings: &[Binding<'a>],
    meter: &mut Meter,
) -> Result<Value<'a>, Error> {
    let mut variables = Vec::with_capacity(bindings.len() + 4);
    for &Binding { value, declaration, is_optional } in bindings {
        let value = value.map(|value| meter.read(value, declaration)).transpose()?;
        variables.push(match is_optional {
            true => Value::optional(value),
            false => value.unwrap_or(Value::Scalar(Scalar::Null)),
        });
    }
    evaluate_with(expr, variables, meter)
}

pub(super) fn evaluate_with<'a>(
    expr: &'a Expr,
    variables: Vec<Value<'a>>,
    meter: &mut Meter,
) -> Result<Value<'a>, Error> {
    Evaluator { variables, meter }.eval(expr)
}

/// Maximum nesting of the lists, maps and optionals that an expression builds.
const VALUE_DEPTH_MAX: usize = 64;

/// The state of `&&`, `||`, `all` or `exists`, in which a deciding operand overrides errors.
struct Junction {
    deciding: bool,
    error: Option<Error>,
}

impl Junction {
    /// Returns whether an operand decides the result.
    fn is_decided_by(&mut self, operand: Result<Value<'_>, Error>) -> Result<bool, Error> {
        match operand.and_then(|value| value.to_bool()) {
            Ok(value) => return Ok(value == self.deciding),
            Err(error @ (Error::CostLimit | Error::Aborted)) => return Err(error),
            Err(error) => self.error.get_or_insert(error),
        };
        Ok(false)
    }

    fn undecided<'a>(self) -> Result<Value<'a>, Error> {
        self.error.map_or(Ok((!self.deciding).into()), Err)
    }
}

struct Evaluator<'a, 'm> {
    variables: Vec<Value<'a>>,
    meter: &'m mut Meter,
}

impl<'a> Evaluator<'a, '_> {
    fn eval(&mut self, expr: &'a Expr) -> Result<Value<'a>, Error> {
        self.meter.charge(1)?;
        let result = match expr {
            Expr::Literal(Scalar::String(text)) => Ok(Value::Str(text)),
            Expr::Literal(scalar) => Ok(Value::Scalar(scalar.clone())),
            Expr::Variable(index) => Ok(self.variables[*index].clone()),
            Expr::Type(name) => Ok(Value::Type(name)),
            Expr::Select(select) => self.select(select),
            Expr::List(elements) => self.list(elements),
            Expr::Map(entries) => self.map(entries),
            Expr::Conditional(parts) => self.conditional(parts),
            Expr::Binary(operators::LOGICAL_AND, operands) => self.junction(false, operands),
            Expr::Binary(operators::LOGICAL_OR, operands) => self.junction(true, operands),
            Expr::Binary(operator, operands) => self.binary(operator, operands),
            Expr::Loop(comprehension) => self.comprehension(comprehension),
            Expr::Call(call) => self.call(call),
        };
        // Loops and variables nest values far deeper than the expression itself.
        if result.as_ref().is_ok_and(|value| value.depth() > VALUE_DEPTH_MAX) {
            return Err(Error::TooDeep);
        }
        result
    }

    fn conditional(&mut self, [test, yes, no]: &'a [Expr; 3]) -> Result<Value<'a>, Error> {
        let branch = if self.eval(test)?.to_bool()? { yes } else { no };
        self.eval(branch)
    }

    fn junction(&mut self, deciding: bool, operands: &'a [Expr; 2]) -> Result<Value<'a>, Error> {
        let mut junction = Junction { deciding, error: None };
        for operand in operands {
            if junction.is_decided_by(self.eval(operand))? {
                return Ok(deciding.into());
            }
        }
        junction.undecided()
    }

    fn binary(&mut self, operator: &str, operands: &'a [Expr; 2]) -> Result<Value<'a>, Error> {
        let (left, right) = (self.eval(&operands[0])?, self.eval(&operands[1])?);
        apply_operator(operator, left, right, self.meter)
    }

    fn select(&mut self, select: &'a Select) -> Result<Value<'a>, Error> {
        let operand = self.eval(&select.operand)?;
        let inner = operand.to_optional().ok().flatten();
        let is_object = inner.as_ref().unwrap_or(&operand).is_object();
        let key = Value::Str(if is_object { &select.field } else { &select.key });
        let value = lookup(operand, &key, select.is_optional || select.is_test, self.meter)?;
        if select.is_test { Ok(value.to_optional()?.is_some().into()) } else { Ok(value) }
    }

    /// Evaluates an element of a literal. Returns `None` for an empty optional element.
    fn element(&mut self, expr: &'a Expr, is_optional: bool) -> Result<Option<Value<'a>>, Error> {
        let value = self.eval(expr)?;
        if is_optional { value.to_optional() } else { Ok(Some(value)) }
    }

    fn list(&mut self, elements: &'a [(Expr, bool)]) -> Result<Value<'a>, Error> {
        self.meter.charge(2)?;
        let mut items = Vec::with_capacity(elements.len());
        for (element, is_optional) in elements {
            items.extend(self.element(element, *is_optional)?);
        }
        Ok(Value::list(items))
    }

    fn map(&mut self, entries: &'a [(Expr, Expr, bool)]) -> Result<Value<'a>, Error> {
        self.meter.charge(2)?;
        let mut map = Vec::with_capacity(entries.len());
        for (key, value, is_optional) in entries {
            let key = self.eval(key)?;
            map.extend(self.element(value, *is_optional)?.map(|value| (key, value)));
        }
        Ok(Value::map(map))
    }

    fn call(&mut self, call: &'a Call) -> Result<Value<'a>, Error> {
        // The alternative of an optional is evaluated only if it is needed.
        if let ("or" | "orValue", [optional, alternative]) = (call.name, &call.args[..]) {
            return match self.eval(optional)?.to_optional()? {
                None => self.eval(alternative),
                value if call.name == "or" => Ok(Value::optional(value)),
                Some(value) => Ok(value),
            };
        }
        let mut args = Vec::with_capacity(call.args.len());
        for arg in &call.args {
            args.push(self.eval(arg)?);
        }
        functions::call(call, &args, self.meter)
    }

    /// Evaluates a loop's body for one element. Returns `None` if the filter rejects it.
    fn iteration(
        &mut self,
        comprehension: &'a Loop,
        bound: &[Value<'a>],
    ) -> Result<Option<Value<'a>>, Error> {
        let outer = self.variables.len();
        self.variables.extend_from_slice(bound);
        let filter = comprehension.filter.as_ref();
        let result = match filter.map(|filter| self.eval(filter)?.to_bool()) {
            None | Some(Ok(true)) => self.eval(&comprehension.body).map(Some),
            Some(rejected) => rejected.map(|_| None),
        };
        self.variables.truncate(outer);
        result
    }

    fn comprehension(&mut self, comprehension: &'a Loop) -> Result<Value<'a>, Error> {
        let (kind, range) = (comprehension.kind, self.eval(&comprehension.range)?);
        if matches!(kind, Macro::OptMap | Macro::OptFlatMap) {
            let Some(value) = range.to_optional()? else { return Ok(range) };
            let mapped = self.iteration(comprehension, &[value])?;
            return Ok(match mapped {
                Some(optional) if kind == Macro::OptFlatMap => optional,
                mapped => Value::optional(mapped),
            });
        }
        let is_list = range.list_len().is_some();
        let items = if is_list { self.meter.items(&range)? } else { Rc::default() };
        let entries = if is_list { Rc::default() } else { self.meter.entries(&range)? };
        let items = items.iter().enumerate().map(|(index, item)| [index.into(), item.clone()]);
        let pairs = items.chain(entries.iter().map(|(key, value)| [key.clone(), value.clone()]));
        let bound = match (comprehension.binds_pair, is_list) {
            (true, _) => 0..2,
            (false, true) => 1..2,
            (false, false) => 0..1,
        };
        let mut junction = Junction { deciding: kind == Macro::Exists, error: None };
        let mut results = Vec::new();
        for pair in pairs {
            let result = self.iteration(comprehension, &pair[bound.clone()]).transpose();
            let Some(result) = result else { continue };
            if !matches!(kind, Macro::All | Macro::Exists) {
                results.push((pair[bound.start].clone(), result?));
            } else if junction.is_decided_by(result)? {
                return Ok(junction.deciding.into());
            }
        }
        match kind {
            Macro::All | Macro::Exists => junction.undecided(),
            _ => collect(kind, results, self.meter),
        }
    }
}

/// Builds the result of a loop from its first variable and its body in each iteration.
fn collect<'a>(
    kind: Macro,
    mut results: Vec<(Value<'a>, Value<'a>)>,
    meter: &mut Meter,
) -> Result<Value<'a>, Error> {
    meter.charge(2)?;
    Ok(match kind {
        Macro::ExistsOne => {
            let count = results.iter().map(|(_, result)| result.to_bool().map(usize::from));
            (count.sum::<Result<usize, Error>>()? == 1).into()
        }
        Macro::TransformMap => Value::map(results),
        Macro::TransformMapEntry => {
            let (mut keys, mut values) = (Vec::new(), Vec::new());
            for (_, result) in &results {
                for (key, value) in meter.entries(result)?.iter() {
                    if meter.contains(&keys, key)? {
                        return Err(Error::Evaluation("insert failed: key already exists".into()));
                    }
                    keys.push(key.clone());
                    values.push(value.clone());
                }
            }
            Value::map(keys.into_iter().zip(values).collect())
        }
        Macro::SortBy => {
            // Keys of one type that are comparable to their neighbors are totally ordered.
            for pair in results.windows(2) {
                meter.compare(&pair[0].1, &pair[1].1)?;
                if pair[0].1.type_name() != pair[1].1.type_name() {
                    return Err(Error::NoSuchOverload);
                }
            }
            let cost: usize = results.iter().map(|(_, key)| 1 + key.byte_count() / 100).sum();
            meter.charge(cost.saturating_mul(results.len().max(1).ilog2() as usize))?;
            let mut free = Meter { left: usize::MAX };
            results.sort_by(|a, b| free.compare(&a.1, &b.1).unwrap_or(Ordering::Equal));
            Value::list(results.into_iter().map(|(item, _)| item).collect())
        }
        _ => Value::list(results.into_iter().map(|(_, result)| result).collect()),
    })
}

/// Evaluates `container[key]`. The result is optional if `is_optional` is set or the container is.
fn lookup<'a>(
    container: Value<'a>,
    key: &Value<'_>,
    is_optional: bool,
    meter: &mut Meter,
) -> Result<Value<'a>, Error> {
    let (container, is_optional) = match container.to_optional() {
        Ok(None) => return Ok(container),
        Ok(Some(inner)) => (inner, true),
        Err(_) => (container, is_optional),
    };
    let is_null = matches!(container, Value::Scalar(Scalar::Null));
    let found = if is_null { None } else { meter.get(&container, key)? };
    match (found, key.to_str()) {
        (Some(Value::Failed(error)), _) => Err(Error::clone(&error)),
        (found, _) if is_optional => Ok(Value::optional(found)),
        (Some(found), _) => Ok(found),
        (None, Ok(key)) => Err(Error::Evaluation(format!("no such key: {key:.100}"))),
        (None, Err(_)) => Err(Error::Evaluation("index out of bounds".to_owned())),
    }
}

fn apply_operator<'a>(
    operator: &str,
    left: Value<'a>,
    right: Value<'a>,
    meter: &mut Meter,
) -> Result<Value<'a>, Error> {
    Ok(match operator {
        operators::EQUALS => meter.equal(&left, &right)?.into(),
        operators::NOT_EQUALS => (!meter.equal(&left, &right)?).into(),
        operators::LESS => meter.compare(&left, &right)?.is_lt().into(),
        operators::LESS_EQUALS => meter.compare(&left, &right)?.is_le().into(),
        operators::GREATER => meter.compare(&left, &right)?.is_gt().into(),
        operators::GREATER_EQUALS => meter.compare(&left, &right)?.is_ge().into(),
        operators::INDEX => lookup(left, &right, false, meter)?,
        operators::OPT_INDEX => lookup(left, &right, true, meter)?,
        operators::IN if right.map_len().is_some() => meter.get(&right, &left)?.is_some().into(),
        operators::IN => {
            let items = meter.items(&right)?;
            meter.contains(&items, &left)?.into()
        }
        operators::ADD if left.list_len().is_some() => {
            let (left, right) = (meter.items(&left)?, meter.items(&right)?);
            meter.charge(left.len() + right.len())?;
            Value::list([&left[..], &right[..]].concat())
        }
        _ => {
            meter.charge_bytes(left.byte_count() + right.byte_count())?;
            arithmetic(operator, left, right)?
        }
    })
}

fn arithmetic<'a>(operator: &str, left: Value<'a>, right: Value<'a>) -> Result<Value<'a>, Error> {
    if let (operators::ADD, Ok(left), Ok(right)) = (operator, left.to_str(), right.to_str()) {
        return Ok([left, right].concat().into());
    }
    let (Value::Scalar(left), Value::Scalar(right)) = (left, right) else {
        return Err(Error::NoSuchOverload);
    };
    let result = functions::guarded(|| match (operator, left, right) {
        (operators::ADD, Scalar::Bytes(left), Scalar::Bytes(right)) => {
            Ok([&left[..], &right[..]].concat().into())
        }
        (operators::ADD, left, right) => left + right,
        (operators::SUBSTRACT, left, right) => left - right,
        (operators::MULTIPLY, left, right) => left * right,
        (operators::DIVIDE, left, right) => left / right,
        (_, left, right) => left % right,
    });
    result.map(Value::Scalar)
}
