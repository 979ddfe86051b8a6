//! Function calls. Most go to the `cel` and `kube-cel` crates, after their cost has been charged.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::LazyLock,
};

use kube_cel::{
    KubeCelExt as _,
    cel::{
        Context, ExecutionError, IdedExpr, Value as Scalar,
        common::ast::{self, CallExpr, operators},
    },
};

use super::{
    Error, Type,
    syntax::Call,
    value::{Meter, Value},
};
use crate::{pattern, quantity::Quantity, time};

/// The cost of calling into the library, apart from copying arguments.
const CALL_COST: usize = 10;
/// Maximum length of a URL or version. Comparing and copying these is charged as a constant.
const OPAQUE_BYTES_MAX: usize = 8 << 10;

/// The functions of Kubernetes' environment, by result type.
const FUNCTIONS: [(Type, &str); 8] = [
    (
        Type::Bool,
        "!_ bool contains containsCIDR containsIP endsWith hasValue ip.isCanonical isCIDR \
         isGlobalUnicast isGreaterThan isIP isInteger isLessThan isLinkLocalMulticast \
         isLinkLocalUnicast isLoopback isQuantity isSemver isSorted isURL isUnspecified matches \
         sets.contains sets.equivalent sets.intersects startsWith",
    ),
    (
        Type::Int,
        "asInteger compareTo family getDate getDayOfMonth getDayOfWeek getDayOfYear getFullYear \
         getHours getMilliseconds getMinutes getMonth getSeconds indexOf int lastIndexOf major \
         minor patch prefixLength sign size",
    ),
    (
        Type::String,
        "charAt find format getEscapedPath getHost getHostname getPort getScheme join lowerAscii \
         replace string strings.quote substring trim upperAscii",
    ),
    (Type::Double, "asApproximateFloat double"),
    (Type::Duration, "duration"),
    (Type::Timestamp, "timestamp"),
    (Type::List, "distinct findAll flatten lists.range slice sort split"),
    (
        Type::Dyn,
        "-_ add bytes cidr dyn first format.byte format.date format.datetime format.dns1035Label \
         format.dns1035LabelPrefix format.dns1123Label format.dns1123LabelPrefix \
         format.dns1123Subdomain format.dns1123SubdomainPrefix format.labelValue format.named \
         format.qualifiedName format.uri format.uuid getQuery ip last masked max min optional.none \
         optional.of optional.ofNonZeroValue or orValue quantity reverse semver sub sum type uint \
         url validate value",
    ),
];

static LIBRARY: LazyLock<Context<'static>> = LazyLock::new(|| Context::default().with_all());

/// Returns the name and result type of a function.
pub(super) fn find(name: &str) -> Option<(&'static str, Type)> {
    FUNCTIONS.iter().find_map(|(result, names)| {
        Some((names.split(' ').find(|candidate| *candidate == name)?, *result))
    })
}

/// Returns whether a function may take a first argument of this type. Checks only the common ones.
pub(super) fn accepts(name: &str, first: Option<Type>) -> bool {
    let Some(first) = first else { return name.contains('.') };
    let allowed: &[Type] = match name {
        operators::LOGICAL_NOT => &[Type::Bool],
        "hasValue" | "or" | "orValue" | "value" => &[],
        "size" => &[Type::String, Type::Bytes, Type::List, Type::Map],
        "contains" | "endsWith" | "matches" | "split" | "startsWith" => &[Type::String],
        _ => return true,
    };
    first == Type::Dyn || allowed.contains(&first)
}

fn failure(message: impl std::fmt::Display) -> Error {
    Error::Evaluation(format!("{:.200}", message.to_string()))
}

/// Runs library code, which panics on some overflows and missing arguments.
pub(super) fn guarded<T>(work: impl FnOnce() -> Result<T, ExecutionError>) -> Result<T, Error> {
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(ExecutionError::FunctionError { message, .. })) => Err(failure(message)),
        Ok(Err(ExecutionError::DivisionByZero(_))) => Err(failure("division by zero")),
        Ok(Err(ExecutionError::RemainderByZero(_))) => Err(failure("modulus by zero")),
        Ok(Err(ExecutionError::Overflow(..))) => Err(failure("integer overflow")),
        Ok(Err(_)) => Err(Error::NoSuchOverload),
        Err(_) => Err(Error::Aborted),
    }
}

fn call_library(name: &str, is_method: bool, args: Vec<Scalar>) -> Result<Scalar, Error> {
    guarded(|| {
        let mut scope = LIBRARY.new_inner_scope();
        let mut variables = Vec::new();
        for (index, arg) in args.into_iter().enumerate() {
            scope.add_variable_from_value(index.to_string(), arg);
            variables.push(IdedExpr { id: 0, expr: ast::Expr::Ident(index.to_string()) });
        }
        let target = is_method.then(|| Box::new(variables.remove(0)));
        let call = CallExpr { func_name: name.to_owned(), target, args: variables };
        scope.resolve(&IdedExpr { id: 0, expr: ast::Expr::Call(call) })
    })
}

/// Parses a duration. `allows_words` is as for [`time::parse_duration`].
pub(super) fn duration(text: &str, allows_words: bool, meter: &mut Meter) -> Result<Scalar, Error> {
    meter.charge(CALL_COST + text.len() / 10)?;
    let nanos = time::parse_duration(text, allows_words).ok_or_else(|| {
        failure("type conversion error from 'string' to 'google.protobuf.Duration'")
    })?;
    let (sign, nanos) = (if nanos < 0 { "-" } else { "" }, nanos.unsigned_abs());
    let text = format!("{sign}{}s{}ns", nanos / 1_000_000_000, nanos % 1_000_000_000);
    call_library("duration", false, vec![text.into()])
}

/// Parses a timestamp and converts it to UTC, in which CEL reports its parts.
pub(super) fn timestamp(text: &str, meter: &mut Meter) -> Result<Scalar, Error> {
    meter.charge(CALL_COST + text.len() / 10)?;
    match call_library("timestamp", false, vec![text.into()])? {
        Scalar::Timestamp(time) => Ok(Scalar::Timestamp(time.to_utc().fixed_offset())),
        _ => Err(Error::NoSuchOverload),
    }
}

/// Returns the offset from UTC, in seconds, of a zone such as `Asia/Tokyo` or `+09:00`.
fn zone_offset_s(zone: &str, unix_s: i64) -> Option<i64> {
    if zone.contains(':') {
        let sign = if zone.starts_with(['+', '-']) { "" } else { "+" };
        return Some(-time::parse(&format!("1970-01-01T00:00:00{sign}{zone}"))?);
    }
    let instant = jiff::Timestamp::from_second(unix_s).ok()?;
    let zone = jiff::tz::TimeZoneDatabase::bundled().get(zone).ok()?;
    Some(zone.to_offset(instant).seconds().into())
}

pub(super) fn call<'a>(
    call: &Call,
    args: &[Value<'a>],
    meter: &mut Meter,
) -> Result<Value<'a>, Error> {
    if let Some(converted) = convert(call.name, args, meter)? {
        return Ok(converted);
    }
    Ok(match (call.name, args) {
        (operators::LOGICAL_NOT, [value]) => (!value.to_bool()?).into(),
        ("size", [value]) => size(value, meter)?.into(),
        ("optional.none", []) => Value::Optional(None),
        ("optional.of", [value]) => Value::optional(Some(value.clone())),
        ("hasValue", [optional]) => optional.to_optional()?.is_some().into(),
        ("value", [optional]) => {
            optional.to_optional()?.ok_or_else(|| failure("optional.none() dereference"))?
        }
        ("first" | "last", [list]) => {
            let length = list.list_len().ok_or(Error::NoSuchOverload)?;
            let index = if call.name == "first" { 0 } else { length.saturating_sub(1) };
            Value::optional(meter.get(list, &index.into())?)
        }
        ("contains" | "startsWith" | "endsWith", [text, part]) => {
            let (text, part) = (text.to_str()?, part.to_str()?);
            meter
                .charge_bytes(part.len() + if call.name == "contains" { text.len() } else { 0 })?;
            match call.name {
                "contains" => text.contains(part).into(),
                "startsWith" => text.starts_with(part).into(),
                _ => text.ends_with(part).into(),
            }
        }
        ("matches" | "find" | "findAll", [text, source, rest @ ..]) => {
            search(call, text.to_str()?, source.to_str()?, rest.first(), meter)?
        }
        ("sets.contains" | "sets.equivalent", [left, right]) => {
            let (left, right) = (meter.items(left)?, meter.items(right)?);
            let is_superset = meter.contains_all(&left, &right)?;
            (is_superset && (call.name == "sets.contains" || meter.contains_all(&right, &left)?))
                .into()
        }
        (name, _) => {
            let before = meter.left;
            let exported = args.iter().map(|arg| meter.export(arg)).collect::<Result<_, _>>()?;
            let size = before - meter.left;
            meter.charge(CALL_COST.saturating_add(extra_cost(name, args, size)?))?;
            meter.import(&call_library(name, call.is_method, exported)?)?
        }
    })
}

/// Evaluates the conversions that the library lacks or does differently from Kubernetes.
fn convert<'a>(
    name: &str,
    args: &[Value<'a>],
    meter: &mut Meter,
) -> Result<Option<Value<'a>>, Error> {
    use Value::Scalar as Plain;
    Ok(Some(match (name, args) {
        ("dyn", [value])
        | ("bool", [value @ Plain(Scalar::Bool(_))])
        | ("bytes", [value @ Plain(Scalar::Bytes(_))])
        | ("duration", [value @ Plain(Scalar::Duration(_))])
        | ("timestamp", [value @ Plain(Scalar::Timestamp(_))]) => value.clone(),
        ("type", [value]) => Value::Type(value.type_name()),
        ("bool", [text]) => match text.to_str()? {
            "1" | "t" | "true" | "TRUE" | "True" => true.into(),
            "0" | "f" | "false" | "FALSE" | "False" => false.into(),
            _ => return Err(failure("type conversion error from 'string' to 'bool'")),
        },
        ("int", [Plain(Scalar::Timestamp(time))]) => Plain(Scalar::Int(time.timestamp())),
        ("string", [Plain(Scalar::Bool(value))]) => value.to_string().into(),
        ("string", [Plain(Scalar::Duration(span))]) => format!("{}s", span.as_seconds_f64()).into(),
        ("string", [Plain(Scalar::Timestamp(time))]) => {
            time.to_rfc3339().replace("+00:00", "Z").into()
        }
        ("quantity", [text]) => Plain(quantity(text.to_str()?, meter)?),
        ("isQuantity", [text]) => {
            meter.charge(CALL_COST + text.byte_count() / 10)?;
            Quantity::parse(text.to_str()?).is_some().into()
        }
        ("duration", [text]) => Plain(duration(text.to_str()?, false, meter)?),
        ("timestamp", [Plain(Scalar::Int(unix_s))]) => {
            Plain(timestamp(&time::format(*unix_s), meter)?)
        }
        ("timestamp", [text]) => Plain(timestamp(text.to_str()?, meter)?),
        (_, [Plain(Scalar::Timestamp(utc)), zone]) if name.starts_with("get") => {
            meter.charge(50 * CALL_COST + zone.byte_count())?;
            let offset_s = zone_offset_s(zone.to_str()?, utc.timestamp());
            let offset_s = offset_s.ok_or_else(|| failure("unknown time zone"))?;
            let local = time::format_micro(utc.timestamp_micros() + offset_s * 1_000_000);
            Plain(call_library(name, true, vec![timestamp(&local, meter)?])?)
        }
        _ => return Ok(None),
    }))
}

fn size(value: &Value<'_>, meter: &mut Meter) -> Result<usize, Error> {
    if let Some(length) = value.list_len().or(value.map_len()) {
        return Ok(length);
    }
    meter.charge(value.byte_count() / 100)?;
    match value {
        Value::Scalar(Scalar::Bytes(bytes)) => Ok(bytes.len()),
        text => Ok(text.to_str()?.chars().count()),
    }
}

/// Returns the cost of a library function beyond that of copying its arguments, which is `size`.
fn extra_cost(name: &str, args: &[Value<'_>], size: usize) -> Result<usize, Error> {
    let text = |index: usize| args.get(index).and_then(|arg| arg.to_str().ok()).unwrap_or_default();
    let length = |index: usize| args.get(index).and_then(Value::list_len).unwrap_or(0);
    let occurrences = || text(0).matches(text(1)).count() + 1;
    Ok(match (name, args) {
        ("lists.range", [Value::Scalar(Scalar::Int(count))]) => {
            usize::try_from(*count).unwrap_or(0).saturating_mul(4)
        }
        ("split", _) => 4 * occurrences(),
        ("replace", _) => occurrences().saturating_mul(text(2).len()) / 10,
        ("join", _) => length(0).saturating_mul(text(1).len()) / 10,
        ("indexOf" | "lastIndexOf", _) => text(0).len().saturating_mul(text(1).len()) / 100,
        ("distinct", _) => length(0).saturating_mul(size) / 16,
        ("sets.intersects", _) => length(0).min(length(1)).saturating_mul(size) / 16,
        ("sort", _) => size.saturating_mul(length(0).max(1).ilog2() as usize) / 4,
        // Each clause may print a double in full, to the given precision.
        ("format", _) => text(0).split('%').skip(1).fold(0_usize, |cost, clause| {
            let digits = clause.strip_prefix('.').unwrap_or_default().bytes();
            let precision = digits.take_while(u8::is_ascii_digit).fold(0_usize, |sum, digit| {
                sum.saturating_mul(10).saturating_add(usize::from(digit - b'0'))
            });
            cost.saturating_add(precision).saturating_add(CALL_COST)
        }),
        ("url" | "semver", _) if text(0).len() > OPAQUE_BYTES_MAX => {
            return Err(failure(format!("{name} is longer than {OPAQUE_BYTES_MAX} bytes")));
        }
        _ => 0,
    })
}

/// Parses a quantity. The library's arithmetic would overflow beyond Kubernetes' range and precision.
fn quantity(text: &str, meter: &mut Meter) -> Result<Scalar, Error> {
    meter.charge(2 * CALL_COST + text.len() / 10)?;
    let range = Quantity::from_units(i64::MIN)..=Quantity::from_units(i64::MAX);
    let parsed = Quantity::parse(text).ok_or_else(|| failure(Quantity::parse_error(text)))?;
    let canonical = Quantity::canonical(text).filter(|_| range.contains(&parsed));
    let canonical = canonical.ok_or_else(|| failure("quantity is out of range"))?;
    call_library("quantity", false, vec![canonical.into()])
}

/// Evaluates `matches`, `find` or `findAll`.
fn search<'a>(
    call: &Call,
    text: &str,
    source: &str,
    limit: Option<&Value<'_>>,
    meter: &mut Meter,
) -> Result<Value<'a>, Error> {
    let dynamic;
    let compiled = match &call.pattern {
        Some(constant) => constant.compiled().map_err(failure)?,
        None => {
            meter.charge(source.len().saturating_mul(10))?;
            dynamic = pattern::compile(source);
            // A failure may have taken as long as the largest pattern.
            meter.charge(dynamic.as_ref().map_or(1 << 19, |compiled| compiled.size / 16))?;
            dynamic.as_ref().map_err(failure)?
        }
    };
    let scan_cost = |bytes: usize| (bytes / 10 + 1).saturating_mul(compiled.size / 1024);
    meter.charge(scan_cost(text.len()))?;
    match call.name {
        "matches" => return Ok(compiled.regex.is_match(text).into()),
        "find" => {
            return Ok(compiled
                .regex
                .find(text)
                .map_or("", |found| found.as_str())
                .to_owned()
                .into());
        }
        _ => {}
    }
    let limit = match limit {
        None => usize::MAX,
        Some(Value::Scalar(Scalar::Int(limit))) => usize::try_from(*limit).unwrap_or(usize::MAX),
        Some(_) => return Err(Error::NoSuchOverload),
    };
    let mut matches = Vec::new();
    for found in compiled.regex.find_iter(text).take(limit) {
        // Each search may read the rest of the text again.
        meter.charge(4 + scan_cost(text.len() - found.end()) / 16)?;
        matches.push(found.as_str().to_owned().into());
    }
    Ok(Value::list(matches))
}
