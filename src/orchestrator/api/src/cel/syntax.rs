//! Parses an expression with the `cel` crate and lowers it to a tree with resolved names.

use kube_cel::cel::{
    IdedExpr, Value as Scalar,
    common::ast::{self, CallExpr, ComprehensionExpr, EntryExpr, LiteralValue, operators},
    parser::Parser,
};

use super::{Error, functions};
use crate::pattern::Pattern;

/// Maximum length of an expression in bytes, as in Kubernetes.
const SOURCE_BYTES_MAX: usize = 100_000;
/// Maximum number of operators and brackets. The parser recurses once for each in a chain.
const PUNCTUATION_MAX: usize = 4096;
/// Maximum nesting of brackets.
const BRACKETS_MAX: usize = 32;
/// Maximum depth of the lowered tree, which is evaluated recursively on the caller's stack.
const DEPTH_MAX: usize = 128;
/// Stack size of the parser's thread. Only the pages that it touches take memory.
const PARSER_STACK_BYTES: usize = 32 << 20;
/// Maximum total compiled size of an expression's constant patterns, in bytes.
const PATTERN_BYTES_MAX: usize = 16 << 20;
const TYPE_NAMES: [&str; 10] =
    ["bool", "bytes", "double", "int", "list", "map", "null_type", "string", "type", "uint"];

/// A node of an expression.
#[derive(Debug)]
pub(super) enum Expr {
    Literal(Scalar),
    /// A position on the stack of declared and loop variables.
    Variable(usize),
    Type(&'static str),
    Select(Box<Select>),
    /// The flag marks an optional element, `?x`.
    List(Vec<(Expr, bool)>),
    Map(Vec<(Expr, Expr, bool)>),
    Conditional(Box<[Expr; 3]>),
    Binary(&'static str, Box<[Expr; 2]>),
    Loop(Box<Loop>),
    Call(Box<Call>),
}

/// `a.b`, `a.?b` or `has(a.b)`.
#[derive(Debug)]
pub(super) struct Select {
    pub(super) operand: Expr,
    /// The name as written, which is the key in a map.
    pub(super) key: String,
    /// The name of an object's field, for which `a__dash__b` stands for `a-b`.
    pub(super) field: String,
    pub(super) is_optional: bool,
    pub(super) is_test: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Macro {
    All,
    Exists,
    ExistsOne,
    /// `map`, `filter` and `transformList`.
    ToList,
    TransformMap,
    TransformMapEntry,
    SortBy,
    OptMap,
    OptFlatMap,
}

/// A comprehension.
#[derive(Debug)]
pub(super) struct Loop {
    pub(super) kind: Macro,
    pub(super) range: Expr,
    /// Whether the loop binds an index or key and a value, and not an item or key alone.
    pub(super) binds_pair: bool,
    pub(super) filter: Option<Expr>,
    pub(super) body: Expr,
}

/// A function call. The receiver of a method is the first argument.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) name: &'static str,
    pub(super) is_method: bool,
    pub(super) args: Vec<Expr>,
    /// The second argument of a regular expression function, if it is a literal.
    pub(super) pattern: Option<Pattern>,
}

const BINARY_OPERATORS: [&str; 16] = [
    operators::LOGICAL_AND,
    operators::LOGICAL_OR,
    operators::EQUALS,
    operators::NOT_EQUALS,
    operators::LESS,
    operators::LESS_EQUALS,
    operators::GREATER,
    operators::GREATER_EQUALS,
    operators::IN,
    operators::INDEX,
    operators::OPT_INDEX,
    operators::ADD,
    operators::SUBSTRACT,
    operators::MULTIPLY,
    operators::DIVIDE,
    operators::MODULO,
];

/// Returns the tree, and whether it refers to each variable.
pub(super) fn parse(source: &str, variables: &[&str]) -> Result<(Expr, Vec<bool>), Error> {
    let source = prepare(source).map_err(malformed)?;
    let work = || {
        let parsed = Parser::new().enable_optional_syntax(true).parse(&source);
        let parsed = parsed.map_err(|parsed| match parsed.errors.first() {
            Some(error) => {
                let (line, column) = error.pos;
                malformed(format!("ERROR: <input>:{line}:{column}: {:.200}", error.msg))
            }
            None => malformed("syntax error"),
        })?;
        let mut lowering = Lowering {
            scope: variables.iter().map(|name| (*name).to_owned()).collect(),
            used: vec![false; variables.len()],
            depth: 0,
            pattern_bytes: 0,
        };
        Ok((lowering.lower(&parsed)?, lowering.used))
    };
    // The generated parser needs more stack than the caller may have.
    std::thread::scope(|scope| {
        let builder = std::thread::Builder::new().name("cel-parser".to_owned());
        let thread = builder.stack_size(PARSER_STACK_BYTES).spawn_scoped(scope, work);
        let thread =
            thread.map_err(|error| malformed(format!("failed to start the parser: {error}")))?;
        thread.join().unwrap_or_else(|_| Err(malformed("syntax error")))
    })
}

/// Bounds the parser's recursion, and removes double negations, which it would parse as single
/// ones. Skips string literals and comments.
fn prepare(source: &str) -> Result<String, String> {
    if source.len() > SOURCE_BYTES_MAX {
        return Err(format!("expression is longer than {SOURCE_BYTES_MAX} bytes"));
    }
    let bytes = source.as_bytes();
    let (mut index, mut punctuation, mut brackets) = (0, 0, 0_usize);
    let (mut prepared, mut expects_operand, mut negation) = (bytes.to_vec(), true, None::<usize>);
    while let Some(&byte) = bytes.get(index) {
        let rest = &bytes[index..];
        let mut length = 1;
        match byte {
            b'"' | b'\'' => {
                let is_raw =
                    matches!(bytes[..index], [.., b'r' | b'R'] | [.., b'r' | b'R', b'b' | b'B']);
                length = string_length(rest, is_raw).ok_or("unterminated string literal")?;
            }
            b'/' if rest.starts_with(b"//") => {
                length = rest.iter().position(|byte| *byte == b'\n').unwrap_or(rest.len());
            }
            b'(' | b'[' | b'{' => brackets += 1,
            b')' | b']' | b'}' => {
                brackets = brackets.checked_sub(1).ok_or("unbalanced brackets")?
            }
            _ => {}
        }
        if !byte.is_ascii_whitespace() && !rest.starts_with(b"//") {
            let is_negation = expects_operand && b"!-".contains(&byte);
            negation = match negation.filter(|first| bytes[*first] == byte) {
                Some(first) => {
                    (prepared[first], prepared[index]) = (b' ', b' ');
                    None
                }
                None => is_negation.then_some(index),
            };
            expects_operand = b"([{,:?+-*/%<>=!&|".contains(&byte);
        }
        // Conservatively, `in` also counts inside an identifier.
        punctuation += usize::from(b"([{.?+-*/%<>=!&|".contains(&byte) || rest.starts_with(b"in"));
        if brackets > BRACKETS_MAX || punctuation > PUNCTUATION_MAX {
            return Err("expression is too complex".to_owned());
        }
        index += length;
    }
    String::from_utf8(prepared).map_err(|error| error.to_string())
}

/// Returns the length of the string literal at the start of `text`, with its quotes.
fn string_length(text: &[u8], is_raw: bool) -> Option<usize> {
    let quote = &text[..if text.starts_with(&[text[0]; 3]) { 3 } else { 1 }];
    let mut index = quote.len();
    while !text.get(index..)?.starts_with(quote) {
        index += match *text.get(index)? {
            b'\n' | b'\r' if quote.len() == 1 => return None,
            // The lexer would resume inside a literal with an invalid escape.
            b'\\' if !is_raw => escape_length(&text[index + 1..])?,
            _ => 1,
        };
    }
    Some(index + quote.len())
}

/// Returns the length of the escape sequence whose backslash precedes `text`.
fn escape_length(text: &[u8]) -> Option<usize> {
    let (digits, radix) = match *text.first()? {
        b'x' | b'X' => (2, 16),
        b'u' => (4, 16),
        b'U' => (8, 16),
        b'0'..=b'3' => (2, 8),
        other => return b"abfnrtv\"'\\?`".contains(&other).then_some(2),
    };
    text.get(1..=digits)?.iter().all(|byte| char::from(*byte).is_digit(radix)).then_some(digits + 2)
}

/// Reverses the escaping of a property name that is not a CEL identifier.
fn unescape(name: &str) -> String {
    const ESCAPES: [(&str, &str); 4] =
        [("__underscores__", "__"), ("__dot__", "."), ("__dash__", "-"), ("__slash__", "/")];
    let keyword = name.strip_prefix("__").and_then(|rest| rest.strip_suffix("__"));
    let is_escape = ESCAPES.iter().any(|(escape, _)| *escape == name);
    if let Some(keyword) = keyword.filter(|word| !is_escape && !word.contains('_')) {
        return keyword.to_owned();
    }
    let (mut field, mut rest) = (String::new(), name);
    while let Some(ch) = rest.chars().next() {
        let plain = &rest[..ch.len_utf8()];
        let found = ESCAPES.into_iter().find(|(escape, _)| rest.starts_with(escape));
        let (from, to) = found.unwrap_or((plain, plain));
        field.push_str(to);
        rest = &rest[from.len()..];
    }
    field
}

fn malformed(message: impl Into<String>) -> Error {
    Error::Compile(message.into())
}

fn undeclared(name: &str) -> Error {
    Error::Undeclared(name.to_owned())
}

/// Returns the arguments of a call.
fn args_of(expr: &IdedExpr) -> &[IdedExpr] {
    match &expr.expr {
        ast::Expr::Call(call) => &call.args,
        _ => &[],
    }
}

struct Lowering {
    scope: Vec<String>,
    used: Vec<bool>,
    depth: usize,
    pattern_bytes: usize,
}

impl Lowering {
    fn lower(&mut self, expr: &IdedExpr) -> Result<Expr, Error> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(malformed("expression is too complex"));
        }
        let lowered = match &expr.expr {
            ast::Expr::Literal(literal) => Expr::Literal(match literal {
                LiteralValue::Boolean(value) => Scalar::Bool(*value.inner()),
                LiteralValue::Bytes(value) => value.inner().to_vec().into(),
                LiteralValue::Double(value) => Scalar::Float(*value.inner()),
                LiteralValue::Int(value) => Scalar::Int(*value.inner()),
                LiteralValue::Null => Scalar::Null,
                LiteralValue::String(value) => value.inner().into(),
                LiteralValue::UInt(value) => Scalar::UInt(*value.inner()),
            }),
            ast::Expr::Ident(name) => self.identifier(name)?,
            ast::Expr::Select(select) => {
                self.select(&select.operand, &select.field, false, select.test)?
            }
            ast::Expr::List(list) => {
                let elements = list.elements.iter().enumerate().map(|(index, element)| {
                    Ok((self.lower(element)?, list.optional_indices.contains(&index)))
                });
                Expr::List(elements.collect::<Result<_, Error>>()?)
            }
            ast::Expr::Map(map) => {
                let entries = map.entries.iter().map(|entry| match &entry.expr {
                    EntryExpr::MapEntry(entry) => {
                        Ok((self.lower(&entry.key)?, self.lower(&entry.value)?, entry.optional))
                    }
                    EntryExpr::StructField(field) => Err(undeclared(&field.field)),
                });
                Expr::Map(entries.collect::<Result<_, Error>>()?)
            }
            ast::Expr::Comprehension(comprehension) => self.comprehension(comprehension)?,
            ast::Expr::Call(call) => self.call(call)?,
            ast::Expr::Struct(message) => return Err(undeclared(&message.type_name)),
            ast::Expr::Unspecified => return Err(malformed("syntax error")),
        };
        self.depth -= 1;
        Ok(lowered)
    }

    fn identifier(&mut self, name: &str) -> Result<Expr, Error> {
        if let Some(index) = self.scope.iter().rposition(|variable| variable == name) {
            if let Some(is_used) = self.used.get_mut(index) {
                *is_used = true;
            }
            return Ok(Expr::Variable(index));
        }
        let type_name = TYPE_NAMES.into_iter().find(|type_name| *type_name == name);
        type_name.map(Expr::Type).ok_or_else(|| undeclared(name))
    }

    fn select(
        &mut self,
        operand: &IdedExpr,
        name: &str,
        is_optional: bool,
        is_test: bool,
    ) -> Result<Expr, Error> {
        let key = name.trim_matches('`').to_owned();
        let (operand, field) = (self.lower(operand)?, unescape(&key));
        Ok(Expr::Select(Box::new(Select { operand, key, field, is_optional, is_test })))
    }

    /// Recovers a macro from its expansion, whose accumulator would be copied in each iteration.
    fn comprehension(&mut self, expansion: &ComprehensionExpr) -> Result<Expr, Error> {
        fn appended(sum: &[IdedExpr]) -> Option<&IdedExpr> {
            match &sum.get(1)?.expr {
                ast::Expr::List(list) => list.elements.first(),
                _ => None,
            }
        }
        let step = args_of(&expansion.loop_step);
        let (kind, filter, body) = match (&expansion.accu_init.expr, step) {
            (ast::Expr::Literal(LiteralValue::Boolean(initial)), _) => {
                (if *initial.inner() { Macro::All } else { Macro::Exists }, None, step.get(1))
            }
            (ast::Expr::Literal(_), _) => (Macro::ExistsOne, None, step.first()),
            (_, [filter, sum, _]) => (Macro::ToList, Some(filter), appended(args_of(sum))),
            _ => (Macro::ToList, None, appended(step)),
        };
        let body = body.ok_or_else(|| malformed("unsupported macro"))?;
        self.lower_loop(kind, &expansion.iter_range, &[expansion.iter_var.as_str()], filter, body)
    }

    fn lower_loop(
        &mut self,
        kind: Macro,
        range: &IdedExpr,
        variables: &[&str],
        filter: Option<&IdedExpr>,
        body: &IdedExpr,
    ) -> Result<Expr, Error> {
        let range = self.lower(range)?;
        self.scope.extend(variables.iter().map(|name| (*name).to_owned()));
        let filter = filter.map(|filter| self.lower(filter)).transpose()?;
        let body = self.lower(body)?;
        self.scope.truncate(self.scope.len() - variables.len());
        let binds_pair = variables.len() == 2;
        Ok(Expr::Loop(Box::new(Loop { kind, range, binds_pair, filter, body })))
    }

    /// Lowers a macro that the parser leaves as a call. Returns `None` for any other call.
    fn extension_macro(&mut self, call: &CallExpr) -> Option<Result<Expr, Error>> {
        let (kind, count) = match (call.func_name.as_str(), call.args.len()) {
            ("all", 3) => (Macro::All, 2),
            ("exists", 3) => (Macro::Exists, 2),
            ("existsOne" | "exists_one", 3) => (Macro::ExistsOne, 2),
            ("transformList", 3 | 4) => (Macro::ToList, 2),
            ("transformMap", 3 | 4) => (Macro::TransformMap, 2),
            ("transformMapEntry", 3 | 4) => (Macro::TransformMapEntry, 2),
            ("sortBy", 2) => (Macro::SortBy, 1),
            ("optMap", 2) => (Macro::OptMap, 1),
            ("optFlatMap", 2) => (Macro::OptFlatMap, 1),
            _ => return None,
        };
        let (variables, rest) = call.args.split_at(count);
        let variables = variables.iter().map(|variable| match &variable.expr {
            ast::Expr::Ident(name) => Some(name.as_str()),
            _ => None,
        });
        let variables: Vec<&str> = variables.collect::<Option<_>>()?;
        let (body, filter) = rest.split_last()?;
        Some(self.lower_loop(kind, call.target.as_ref()?, &variables, filter.first(), body))
    }

    fn call(&mut self, call: &CallExpr) -> Result<Expr, Error> {
        let name = call.func_name.as_str();
        let binary = BINARY_OPERATORS.into_iter().find(|operator| *operator == name);
        match (name, binary, &call.args[..]) {
            (_, Some(operator), [left, right]) => {
                let operands = [self.lower(left)?, self.lower(right)?];
                return Ok(Expr::Binary(operator, Box::new(operands)));
            }
            (operators::CONDITIONAL, _, [test, yes, no]) => {
                let parts = [self.lower(test)?, self.lower(yes)?, self.lower(no)?];
                return Ok(Expr::Conditional(Box::new(parts)));
            }
            (operators::OPT_SELECT, _, [operand, field]) => {
                if let ast::Expr::Literal(LiteralValue::String(field)) = &field.expr {
                    return self.select(operand, field.inner(), true, false);
                }
            }
            _ => {}
        }
        if let Some(lowered) = self.extension_macro(call) {
            return lowered;
        }
        let qualified = match call.target.as_deref().map(|target| &target.expr) {
            Some(ast::Expr::Ident(namespace)) => functions::find(&format!("{namespace}.{name}")),
            _ => None,
        };
        let (name, _) =
            qualified.or_else(|| functions::find(name)).ok_or_else(|| undeclared(name))?;
        let receiver = call.target.as_deref().filter(|_| qualified.is_none());
        let args = receiver.into_iter().chain(&call.args).map(|arg| self.lower(arg));
        let args: Vec<Expr> = args.collect::<Result<_, _>>()?;
        let mut pattern = None;
        if let ("matches" | "find" | "findAll", Some(Expr::Literal(Scalar::String(source)))) =
            (name, args.get(1))
        {
            let compiled = pattern.insert(Pattern::new(source)).compiled();
            self.pattern_bytes += compiled.map_err(malformed)?.size;
            if self.pattern_bytes > PATTERN_BYTES_MAX {
                return Err(malformed("the regular expressions are too large"));
            }
        }
        Ok(Expr::Call(Box::new(Call { name, is_method: receiver.is_some(), args, pattern })))
    }
}
