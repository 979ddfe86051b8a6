//! Tests of the language, the function library and the limits.

use serde_json::json;

use super::*;

fn run(source: &str, object: &Json) -> Result<bool, Error> {
    Program::compile(source, &["object", "oldObject"])?.matches(&[("object", object)])
}

#[test]
fn evaluates_the_kubernetes_dialect() {
    let object = json!({"name": "web-1", "ports": [80, 443], "labels": {"a": "1"}, "ratio": 0.5});
    for source in [
        "object.name.startsWith('web') && size(object.name) == 5 && oldObject == null",
        "has(object.labels.a) && !has(object.labels.b) && 'a' in object.labels",
        "object.?missing.?inner.orValue(7) == 7 && object.labels[?'a'].hasValue()",
        "object.?name.optMap(n, n + '!').value() == 'web-1!' && [?object.?none, 1] == [1]",
        "!!true && ! ! !false && --object.ratio == 0.5 && 1--1 == 2 && size('!!') == 2",
        "quantity('8E').isGreaterThan(quantity('1n')) && quantity('1.5Ki').asInteger() == 1536",
        "object.missing || true",
        "!(object.missing && false)",
        "[0, 1].exists(n, 1 / n == 1) && ![0, 1].all(n, 1 / n == 2)",
        "object.ports.exists_one(p, p > 100) && object.ports.filter(p, p < 100) == [80]",
        "object.ports.map(p, p > 100, p * 2) == [886] && object.ports + [1] == [80, 443, 1]",
        "object.labels.all(k, v, k == 'a' && v == '1') && object.labels.all(k, k == 'a')",
        "object.ports.transformMap(i, p, p + i) == {0: 80, 1: 444}",
        "object.ports.sortBy(p, -p) == [443, 80] && object.ports.sum() == 523",
        "object.ports.isSorted() && object.ports.max() == 443 && object.ports.indexOf(443) == 1",
        "type(object.ratio) == double && type(object.name) == string && object.ratio < 1",
        r"object.name.matches('^\\w+-\\d$') && object.name.findAll('[a-z]', 2) == ['w', 'e']",
        r#"object.name.matches(r"""^[\w-]+$""") && 'x'.matches(object.name + '|x')"#,
        "object.name.split('-').join('/').upperAscii().replace('W', '') == 'EB/1'",
        "'%s:%d'.format([object.name, 1]) == 'web-1:1' && string(true) + string(1) == 'true1'",
        "duration('1h30m') > duration('90s') && string(duration('1m')) == '60s'",
        "timestamp('2026-01-01T02:00:00+02:00').getHours() == 0 && int(timestamp(5)) == 5",
        "timestamp('2026-01-01T00:00:00Z').getHours('Asia/Tokyo') == 9",
        "quantity('1Gi').isGreaterThan(quantity('500Mi')) && !isQuantity('x')",
        "isIP('::1') && cidr('10.0.0.0/8').containsIP('10.1.1.1') && ip('::1').family() == 6",
        "url('https://a.example:8/x').getHostname() == 'a.example' && semver('1.2.3').minor() == 2",
        "!format.dns1123Label().validate(object.name).hasValue()",
        "sets.contains(object.ports, [80]) && !sets.intersects(object.ports, [1])",
    ] {
        assert_eq!(run(source, &object), Ok(true), "{source}");
    }
    for (source, message) in [
        ("object.missing == 1", "no such key: missing"),
        ("object.name + 1 == 1", "no such overload"),
        ("object.name", "no such overload"),
        ("9223372036854775807 + 1 == 0", "integer overflow"),
        ("request.name == ''", "compilation failed: undeclared reference to 'request'"),
        ("object.nothing()", "compilation failed: undeclared reference to 'nothing'"),
    ] {
        assert_eq!(run(source, &object).unwrap_err().to_string(), message, "{source}");
    }
}

#[test]
fn cost_limit_stops_expensive_expressions() {
    let object = json!({"list": (0..20_000).collect::<Vec<u32>>(), "text": "a".repeat(300_000)});
    let doubled =
        |start: &str, step: &str| format!("[{start}]{}", format!(".map(x, {step})").repeat(40));
    for source in [
        "object.list.all(a, object.list.all(b, object.list.all(c, true)))".to_owned(),
        "object.list.exists(a, object.list.exists(b, object.missing)) || true".to_owned(),
        format!("size({}) == 0", doubled("'a'", "x + x")),
        format!("size({}) == 0", doubled("[1]", "x + x")),
        format!("{}.all(x, x == x)", doubled("1", "[x, x]")),
        format!("size({}.flatten(99)) == 0", doubled("1", "[x, x]")),
        "object.text.replace('a', object.text) == ''".to_owned(),
        "object.list.map(n, 'a').join(object.text) == ''".to_owned(),
        "size(object.text.split('')) == 0".to_owned(),
        "size(lists.range(9223372036854775807)) == 0".to_owned(),
        "size(object.list.distinct()) == 0".to_owned(),
        "object.text.indexOf(object.text.substring(150000) + 'b') == 0".to_owned(),
        "'%.4000000000f'.format([1.0]) == ''".to_owned(),
        "object.text.matches('[ab]*a[ab]{1000}c')".to_owned(),
        "size(object.text.findAll('.*[^a]|a')) == 0".to_owned(),
        "object.list.all(n, !'a'.matches('b{900}' + string(n)))".to_owned(),
    ] {
        assert_eq!(run(&source, &object), Err(Error::CostLimit), "{source}");
    }
}

#[test]
fn malformed_and_deep_expressions_are_errors() {
    let nested = |open: &str, close: &str, n| format!("{}1{}", open.repeat(n), close.repeat(n));
    for source in [
        nested("(", ")", 40_000),
        nested("[", "]", 33),
        nested("", "+1", 4000),
        nested("", "+1", 40_000),
        nested("true?1:", "", 4000),
        nested("", " in 1", 4000),
        format!("object{}", ".a".repeat(4000)),
        format!("'\\q{}'", nested("(", ")", 40_000)),
    ] {
        let result = Program::compile(&source, &["object"]);
        assert!(matches!(result, Err(Error::Compile(_))), "{source:.30}");
    }
    for source in ["", "1 +", "a.", "'", "#", "has(1)", "{1:}", "[,1]", "a{b: 1}", "1 ? 2", "()"] {
        let result = Program::compile(source, &["a"]);
        assert!(matches!(result, Err(Error::Compile(_) | Error::Undeclared(_))), "{source}");
    }
    for source in ["size()", "'a'.charAt()", "quantity('1e999999999') == quantity('1')", "[1][-1]"]
    {
        assert!(run(source, &Json::Null).is_err(), "{source}");
    }
}

#[test]
fn deepest_expression_fits_a_small_stack() {
    let source = format!("size([1]{}) == 1", ".map(x, x)".repeat(120));
    let thread = std::thread::Builder::new().stack_size(1 << 20);
    let result = thread.spawn(move || run(&source, &Json::Null)).unwrap().join().unwrap();
    assert_eq!(result, Ok(true));
}

/// Every way to wrap a value, repeated by a loop and by the variables of a policy.
#[test]
fn deep_values_are_errors() {
    let check = || {
        for wrapper in
            ["[X]", "{1: X}", "optional.of(X)", "[X].map(y, [y])", "[X].transformMap(i, y, y)"]
        {
            let wrap =
                |inner: &str| (0..8).fold(inner.to_owned(), |it, _| wrapper.replace('X', &it));
            let looped = |count| {
                format!("size([1]{}) == 1", format!(".map(x, {})", wrap("x")).repeat(count))
            };
            assert_eq!(run(&looped(2), &Json::Null), Ok(true), "{wrapper}");
            assert_eq!(run(&looped(9), &Json::Null), Err(Error::TooDeep), "{wrapper}");

            let define = |n: usize| {
                let source =
                    if n == 0 { "1".to_owned() } else { wrap(&format!("variables.v{}", n - 1)) };
                (format!("v{n}"), policy::Expression::new(&source))
            };
            let variables: Vec<_> = (0..1000).map(define).collect();
            let comparison = policy::Expression::new("variables.v999 == variables.v999");
            let mut scope = policy::Scope::new([&Json::Null; 5], 10 * COST_MAX);
            for (name, expression) in &variables {
                scope.define(name, expression);
            }
            assert!(scope.test(&comparison).is_err(), "{wrapper}");
        }
    };
    std::thread::Builder::new().stack_size(1 << 20).spawn(check).unwrap().join().unwrap();
}
