//! Shrinks a failing trace by removing steps: first large chunks, then single steps.

use std::{
    fmt,
    time::{Duration, Instant},
};

use anyhow::Result;

use super::{Failure, step::Step};

/// Time budget for shrinking.
const TIME_LIMIT: Duration = Duration::from_secs(60);

/// The shortest failing trace found, displayed as requests.
pub(crate) struct Shortest(Failure);

impl fmt::Display for Shortest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(formatter, "{}", self.0.difference)?;
        writeln!(formatter, "requests sent to an empty server (the last response differs):")?;
        self.0.sent.iter().try_for_each(|request| writeln!(formatter, "  {request}"))
    }
}

/// Removes steps from `trace` as long as `run` still fails.
pub(crate) fn shortest(
    mut trace: Vec<Step>,
    mut failure: Failure,
    mut run: impl FnMut(&[Step]) -> Result<Option<Failure>>,
) -> Result<Shortest> {
    let start = Instant::now();
    trace.truncate(failure.index + 1);
    let mut chunk_len = (trace.len() / 2).max(1);
    loop {
        let mut removed = false;
        let mut offset = 0;
        while offset < trace.len() {
            if start.elapsed() > TIME_LIMIT {
                return Ok(Shortest(failure));
            }
            let end = (offset + chunk_len).min(trace.len());
            let shorter = [&trace[..offset], &trace[end..]].concat();
            match run(&shorter)? {
                Some(found) => {
                    trace = shorter;
                    trace.truncate(found.index + 1);
                    failure = found;
                    removed = true;
                }
                None => offset = end,
            }
        }
        if chunk_len == 1 && !removed {
            return Ok(Shortest(failure));
        }
        chunk_len = (chunk_len / 2).max(1);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::differential::step::{Method, Transport};

    fn call(number: usize) -> Step {
        let body = json!({ "number": number });
        Step::Call { transport: Transport::Json, method: Method::Put, body }
    }

    #[test]
    fn keeps_only_relevant_steps() {
        // Fails at the first 90 after a 7 and a 41.
        let run = |trace: &[Step]| {
            let index = trace.iter().enumerate().position(|(index, step)| {
                let before = &trace[..index];
                *step == call(90) && before.contains(&call(7)) && before.contains(&call(41))
            });
            Ok(index.map(|index| Failure {
                index,
                difference: "differs".to_owned(),
                sent: trace[..=index].iter().map(ToString::to_string).collect(),
            }))
        };
        let trace: Vec<Step> = (0..100).map(call).collect();
        let failure = run(&trace).ok().flatten().expect("fails");
        let Shortest(shortest) = shortest(trace, failure, run).expect("runs");
        let want: Vec<String> = [7, 41, 90].map(|number| call(number).to_string()).to_vec();
        assert_eq!(shortest.sent, want);
    }
}
