//! What a command would do, as far as its words tell: for how long it runs, and with which code it ends.
//!
//! A guess for people who try things out, not a shell: unknown programs do their work and are content.

use serde_json::Value;
use tripod_kube_api::meta::{items, text};

/// Time that work takes where nothing says how long, in seconds.
const WORK_S: i64 = 2;
/// Programs that serve until they are told to stop.
const SERVERS: [&str; 8] =
    ["nginx", "httpd", "pause", "redis-server", "postgres", "mysqld", "top", "yes"];
/// Images that have nothing to do unless they are given a command.
const IDLE: [&str; 6] = ["alpine", "bash", "busybox", "debian", "hello-world", "ubuntu"];

/// How something ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct End {
    /// After so many seconds.
    pub(super) after_s: i64,
    /// With this code.
    pub(super) code: i64,
}

impl End {
    /// Ordinary work that is done.
    pub(super) const DONE: Self = Self { after_s: WORK_S, code: 0 };
}

/// Seconds slept and the last code; `None` for what goes on for ever.
type Ran = Option<(f64, i64)>;

/// How a container ends; `None`: it goes on until somebody stops it.
pub(super) fn end_of(container: &Value) -> Option<End> {
    let words = items(container, "command").chain(items(container, "args"));
    let words: Vec<&str> = words.filter_map(Value::as_str).collect();
    if words.is_empty() {
        let image = text(container, "image").rsplit('/').next().unwrap_or_default();
        let image = image.split([':', '@']).next().unwrap_or_default();
        // A shell without input ends at once.
        return (IDLE.contains(&image) && container["stdin"] != true).then_some(End::DONE);
    }
    let (slept, code) = run(&words)?;
    #[expect(clippy::cast_possible_truncation, reason = "a time too long ends at the largest")]
    let after_s = if slept > 0.0 { slept.ceil() as i64 } else { WORK_S };
    Some(End { after_s, code })
}

fn run(words: &[&str]) -> Ran {
    let (program, rest) = words.split_first()?;
    match program.rsplit('/').next().unwrap_or_default() {
        "false" => Some((0.0, 1)),
        "sleep" => rest.iter().map(|word| seconds(word)).sum::<Option<f64>>().map(|all| (all, 0)),
        "tail" if rest.iter().any(|word| ["-f", "-F", "--follow"].contains(word)) => None,
        "sh" | "ash" | "bash" | "dash" => {
            let at = rest.iter().position(|word| word.starts_with('-') && word.ends_with('c'));
            at.and_then(|at| rest.get(at + 1)).map_or(Some((0.0, 0)), |text| script(text))
        }
        server if SERVERS.contains(&server) => None,
        _ => Some((0.0, 0)),
    }
}

/// A time as `sleep` reads it; `None` for one without end.
fn seconds(word: &str) -> Option<f64> {
    let (number, unit) = match word.char_indices().last()? {
        (at, 's') => (&word[..at], 1.0),
        (at, 'm') => (&word[..at], 60.0),
        (at, 'h') => (&word[..at], 3600.0),
        (at, 'd') => (&word[..at], 86400.0),
        _ => (word, 1.0),
    };
    // What is no number is an error at once.
    Some(number.parse::<f64>().unwrap_or(0.0) * unit).filter(|time| time.is_finite())
}

fn script(text: &str) -> Ran {
    let (mut slept, mut code) = (0.0, 0);
    let lines = text.replace("&&", "\n&").replace("||", "\n|").replace(';', "\n");
    for line in lines.lines() {
        let is_due = match line.chars().next() {
            Some('&') => code == 0,
            Some('|') => code != 0,
            _ => true,
        };
        let words = line.trim_start_matches(['&', '|']).split_whitespace();
        let words = words.map(|word| word.trim_matches(['"', '\'', '(', ')', '{', '}']));
        let words: Vec<&str> =
            words.skip_while(|word| ["do", "then", "else", "exec", ""].contains(word)).collect();
        match words.first() {
            Some(_) if !is_due => {}
            Some(&"while" | &"until") => return None,
            Some(&"exit") => {
                let code = words.get(1).and_then(|word| word.parse().ok()).unwrap_or(code);
                return Some((slept, code));
            }
            Some(_) => {
                let (time, last) = run(&words)?;
                (slept, code) = (slept + time, last);
            }
            None => {}
        }
    }
    Some((slept, code))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_command_ends_as_its_words_say() {
        let end = |after_s, code| Some(End { after_s, code });
        let cases: [(&[&str], Option<End>); 16] = [
            (&["echo", "hi"], end(2, 0)),
            (&["/bin/false"], end(2, 1)),
            (&["sleep", "5"], end(5, 0)),
            (&["sleep", "1m", "0.5"], end(61, 0)),
            (&["sleep", "infinity"], None),
            (&["tail", "-f", "/dev/null"], None),
            (&["nginx", "-g", "daemon off;"], None),
            (&["sh", "-c", "exit 1"], end(2, 1)),
            (&["sh", "-c", "echo a; sleep 3; exit 42"], end(3, 42)),
            (&["/bin/bash", "-ec", "echo a && false"], end(2, 1)),
            (&["sh", "-c", "false || exit 3"], end(2, 3)),
            (&["sh", "-c", "true || exit 3"], end(2, 0)),
            (&["sh", "-c", "false; echo b"], end(2, 0)),
            (&["sh", "-c", "while true; do date; sleep 1; done"], None),
            (&["sh", "-c", "for n in 1 2; do sleep 1; done"], end(1, 0)),
            (&["perl", "-wle", "print 3"], end(2, 0)),
        ];
        for (words, want) in cases {
            assert_eq!(end_of(&json!({ "image": "busybox", "args": words })), want, "{words:?}");
        }
        for (image, want) in [("busybox:1.36", end(2, 0)), ("nginx", None), ("k8s.io/pause", None)]
        {
            assert_eq!(end_of(&json!({ "image": image })), want, "{image}");
        }
    }
}
