//! Predicts a container's run time and exit code from its command line.
//!
//! This is a heuristic for demos, not a shell. Unknown commands are assumed to succeed.

use k8s_openapi::api::core::v1::Container;

/// Run time of a command that does not sleep, in seconds.
const DEFAULT_DURATION_S: i64 = 2;
/// Commands that run until they are stopped.
const SERVERS: [&str; 8] =
    ["nginx", "httpd", "pause", "redis-server", "postgres", "mysqld", "top", "yes"];
/// Images whose default command exits immediately.
const ONE_SHOT_IMAGES: [&str; 6] = ["alpine", "bash", "busybox", "debian", "hello-world", "ubuntu"];

/// A predicted container exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Exit {
    /// Run time in seconds.
    pub(super) after_s: i64,
    /// Exit code.
    pub(super) code: i64,
}

impl Exit {
    /// Success after the default run time.
    pub(super) const SUCCESS: Self = Self { after_s: DEFAULT_DURATION_S, code: 0 };
}

/// Total seconds slept and the last exit code, or `None` if the command never exits.
type RunResult = Option<(f64, i64)>;

/// Predicts how a container exits. Returns `None` if it runs until stopped.
pub(super) fn predict_exit(container: &Container) -> Option<Exit> {
    let words = container.command.iter().chain(&container.args).flatten();
    let words: Vec<&str> = words.map(String::as_str).collect();
    if words.is_empty() {
        let image =
            container.image.as_deref().unwrap_or_default().rsplit('/').next().unwrap_or_default();
        let image = image.split([':', '@']).next().unwrap_or_default();
        // A shell without stdin exits immediately.
        return (ONE_SHOT_IMAGES.contains(&image) && container.stdin != Some(true))
            .then_some(Exit::SUCCESS);
    }
    let (slept, code) = run(&words)?;
    #[expect(clippy::cast_possible_truncation, reason = "the cast saturates")]
    let after_s = if slept > 0.0 { slept.ceil() as i64 } else { DEFAULT_DURATION_S };
    Some(Exit { after_s, code })
}

fn run(words: &[&str]) -> RunResult {
    let (program, rest) = words.split_first()?;
    match program.rsplit('/').next().unwrap_or_default() {
        "false" => Some((0.0, 1)),
        "sleep" => rest
            .iter()
            .map(|word| parse_duration(word))
            .sum::<Option<f64>>()
            .map(|total| (total, 0)),
        "tail" if rest.iter().any(|word| ["-f", "-F", "--follow"].contains(word)) => None,
        "sh" | "ash" | "bash" | "dash" => {
            let index = rest.iter().position(|word| word.starts_with('-') && word.ends_with('c'));
            index
                .and_then(|index| rest.get(index + 1))
                .map_or(Some((0.0, 0)), |text| run_script(text))
        }
        server if SERVERS.contains(&server) => None,
        _ => Some((0.0, 0)),
    }
}

/// Parses a `sleep` argument to seconds. Returns `None` if it is infinite.
fn parse_duration(word: &str) -> Option<f64> {
    let (number, unit) = match word.char_indices().last()? {
        (index, 's') => (&word[..index], 1.0),
        (index, 'm') => (&word[..index], 60.0),
        (index, 'h') => (&word[..index], 3600.0),
        (index, 'd') => (&word[..index], 86400.0),
        _ => (word, 1.0),
    };
    // An invalid number takes no time, since `sleep` would fail immediately.
    Some(number.parse::<f64>().unwrap_or(0.0) * unit).filter(|time| time.is_finite())
}

fn run_script(text: &str) -> RunResult {
    let (mut slept, mut code) = (0.0, 0);
    let lines = text.replace("&&", "\n&").replace("||", "\n|").replace(';', "\n");
    for line in lines.lines() {
        let should_run = match line.chars().next() {
            Some('&') => code == 0,
            Some('|') => code != 0,
            _ => true,
        };
        let words = line.trim_start_matches(['&', '|']).split_whitespace();
        let words = words.map(|word| word.trim_matches(['"', '\'', '(', ')', '{', '}']));
        let words: Vec<&str> =
            words.skip_while(|word| ["do", "then", "else", "exec", ""].contains(word)).collect();
        match words.first() {
            Some(_) if !should_run => {}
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

    fn predict(mut container: serde_json::Value) -> Option<Exit> {
        container["name"] = "c".into();
        predict_exit(&serde_json::from_value(container).unwrap())
    }

    #[test]
    fn predicts_exit_from_command() {
        let exit = |after_s, code| Some(Exit { after_s, code });
        let cases: [(&[&str], Option<Exit>); 16] = [
            (&["echo", "hi"], exit(2, 0)),
            (&["/bin/false"], exit(2, 1)),
            (&["sleep", "5"], exit(5, 0)),
            (&["sleep", "1m", "0.5"], exit(61, 0)),
            (&["sleep", "infinity"], None),
            (&["tail", "-f", "/dev/null"], None),
            (&["nginx", "-g", "daemon off;"], None),
            (&["sh", "-c", "exit 1"], exit(2, 1)),
            (&["sh", "-c", "echo a; sleep 3; exit 42"], exit(3, 42)),
            (&["/bin/bash", "-ec", "echo a && false"], exit(2, 1)),
            (&["sh", "-c", "false || exit 3"], exit(2, 3)),
            (&["sh", "-c", "true || exit 3"], exit(2, 0)),
            (&["sh", "-c", "false; echo b"], exit(2, 0)),
            (&["sh", "-c", "while true; do date; sleep 1; done"], None),
            (&["sh", "-c", "for n in 1 2; do sleep 1; done"], exit(1, 0)),
            (&["perl", "-wle", "print 3"], exit(2, 0)),
        ];
        for (words, want) in cases {
            assert_eq!(predict(json!({ "image": "busybox", "args": words })), want, "{words:?}");
        }
        for (image, want) in [("busybox:1.36", exit(2, 0)), ("nginx", None), ("k8s.io/pause", None)]
        {
            assert_eq!(predict(json!({ "image": image })), want, "{image}");
        }
    }
}
