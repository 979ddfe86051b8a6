//! Checks an expression against the schemas of its variables: fields must exist and operands must
//! have matching types. Whatever cannot be inferred is left to run time.

use kube_cel::cel::{Value as Scalar, common::ast::operators};

use super::{
    Declaration, Type, functions,
    syntax::{Expr, Loop, Macro, Select},
};

/// What is known about a value.
#[derive(Clone, Copy)]
struct Inferred<'a>(Type, Option<&'a dyn Declaration>);

impl<'a> From<Option<&'a dyn Declaration>> for Inferred<'a> {
    fn from(declaration: Option<&'a dyn Declaration>) -> Self {
        Self(declaration.map_or(Type::Dyn, Declaration::cel_type), declaration)
    }
}

impl From<Type> for Inferred<'_> {
    fn from(value_type: Type) -> Self {
        Self(value_type, None)
    }
}

impl Inferred<'_> {
    fn element(self) -> Self {
        self.1.and_then(Declaration::element).into()
    }
}

/// Returns the type of an expression.
pub(super) fn check(expr: &Expr, variables: &[Option<&dyn Declaration>]) -> Result<Type, String> {
    let mut checker = Checker { variables: variables.iter().map(|each| (*each).into()).collect() };
    Ok(checker.infer(expr)?.0)
}

fn no_overload(operator: &str, operands: &[Type]) -> String {
    let names: Vec<String> =
        operands.iter().map(|each| format!("{each:?}").to_lowercase()).collect();
    format!("found no matching overload for '{operator}' applied to '({})'", names.join(", "))
}

struct Checker<'a> {
    variables: Vec<Inferred<'a>>,
}

impl<'a> Checker<'a> {
    fn infer(&mut self, expr: &Expr) -> Result<Inferred<'a>, String> {
        let value_type = match expr {
            Expr::Literal(Scalar::Bool(_)) => Type::Bool,
            Expr::Literal(Scalar::Int(_)) => Type::Int,
            Expr::Literal(Scalar::Float(_)) => Type::Double,
            Expr::Literal(Scalar::String(_)) => Type::String,
            Expr::Literal(_) | Expr::Type(_) => Type::Dyn,
            Expr::Variable(index) => return Ok(self.variables[*index]),
            Expr::Select(select) => return self.select(select),
            Expr::Binary(operator, operands) => return self.binary(operator, operands),
            Expr::Loop(comprehension) => self.comprehension(comprehension)?,
            Expr::List(elements) => {
                elements.iter().try_for_each(|(element, _)| self.infer(element).map(drop))?;
                Type::List
            }
            Expr::Map(entries) => {
                let mut parts = entries.iter().flat_map(|(key, value, _)| [key, value]);
                parts.try_for_each(|part| self.infer(part).map(drop))?;
                Type::Map
            }
            Expr::Conditional(parts) => {
                self.condition(operators::CONDITIONAL, &parts[0])?;
                let (yes, no) = (self.infer(&parts[1])?.0, self.infer(&parts[2])?.0);
                if yes == no { yes } else { Type::Dyn }
            }
            Expr::Call(call) => {
                let args = call.args.iter().map(|arg| Ok(self.infer(arg)?.0));
                let args: Vec<Type> = args.collect::<Result<_, String>>()?;
                if !functions::accepts(call.name, args.first().copied()) {
                    return Err(no_overload(call.name, &args));
                }
                functions::find(call.name).map_or(Type::Dyn, |(_, result)| result)
            }
        };
        Ok(value_type.into())
    }

    fn condition(&mut self, operator: &str, expr: &Expr) -> Result<(), String> {
        match self.infer(expr)?.0 {
            Type::Bool | Type::Dyn => Ok(()),
            other => Err(no_overload(operator, &[other])),
        }
    }

    fn select(&mut self, select: &Select) -> Result<Inferred<'a>, String> {
        let operand = self.infer(&select.operand)?;
        let field = match operand {
            Inferred(Type::Object, Some(declaration)) => {
                let undefined = || format!("undefined field '{:.100}'", select.key);
                Some(declaration.field(&select.field).ok_or_else(undefined)?).into()
            }
            Inferred(Type::Map, _) => operand.element(),
            Inferred(Type::Dyn | Type::Object, _) => Type::Dyn.into(),
            Inferred(other, _) => {
                let name = format!("{other:?}").to_lowercase();
                return Err(format!("type '{name}' does not support field selection"));
            }
        };
        Ok(match (select.is_test, select.is_optional) {
            (true, _) => Type::Bool.into(),
            (_, true) => Type::Dyn.into(),
            _ => field,
        })
    }

    fn binary(&mut self, operator: &str, operands: &[Expr; 2]) -> Result<Inferred<'a>, String> {
        if [operators::LOGICAL_AND, operators::LOGICAL_OR].contains(&operator) {
            operands.iter().try_for_each(|operand| self.condition(operator, operand))?;
            return Ok(Type::Bool.into());
        }
        let (left, right) = (self.infer(&operands[0])?, self.infer(&operands[1])?);
        let types = [left.0, right.0];
        let are_all = |allowed: [Type; 2]| types.iter().all(|each| allowed.contains(each));
        let is_same = left.0 == right.0 || types.contains(&Type::Dyn);
        let (is_valid, result) = match operator {
            operators::INDEX => return Ok(left.element()),
            operators::OPT_INDEX => (true, Type::Dyn),
            operators::IN => ([Type::List, Type::Map, Type::Dyn].contains(&right.0), Type::Bool),
            operators::ADD | operators::SUBSTRACT if are_all([Type::Timestamp, Type::Duration]) => {
                (true, Type::Dyn)
            }
            operators::ADD
            | operators::SUBSTRACT
            | operators::MULTIPLY
            | operators::DIVIDE
            | operators::MODULO => (is_same, if left.0 == right.0 { left.0 } else { Type::Dyn }),
            operators::EQUALS | operators::NOT_EQUALS => (is_same, Type::Bool),
            _ => (is_same || are_all([Type::Int, Type::Double]), Type::Bool),
        };
        if is_valid { Ok(result.into()) } else { Err(no_overload(operator, &types)) }
    }

    fn comprehension(&mut self, comprehension: &Loop) -> Result<Type, String> {
        let range = self.infer(&comprehension.range)?;
        let outer = self.variables.len();
        match (range.0, comprehension.binds_pair) {
            (Type::List | Type::Map | Type::Dyn, true) => {
                self.variables.extend([Type::Dyn.into(), range.element()]);
            }
            (Type::List, false) => self.variables.push(range.element()),
            (Type::Map | Type::Dyn, false) => self.variables.push(Type::Dyn.into()),
            (other, _) => {
                let name = format!("{other:?}").to_lowercase();
                return Err(format!(
                    "expression of type '{name}' cannot be range of a comprehension"
                ));
            }
        }
        if let Some(filter) = &comprehension.filter {
            self.condition("filter", filter)?;
        }
        let result = match comprehension.kind {
            Macro::All | Macro::Exists | Macro::ExistsOne => Type::Bool,
            Macro::ToList | Macro::SortBy => Type::List,
            Macro::TransformMap | Macro::TransformMapEntry => Type::Map,
            Macro::OptMap | Macro::OptFlatMap => Type::Dyn,
        };
        if result == Type::Bool {
            self.condition("predicate", &comprehension.body)?;
        } else {
            self.infer(&comprehension.body)?;
        }
        self.variables.truncate(outer);
        Ok(result)
    }
}
