//! The form of a rule, and how a list of rules turns a [`View`] into problems and advice.

use super::{
    NextStep, Problem, ProblemKind,
    advice::{Case, center_command, step},
    view::View,
};

/// Problems that call for the same advice.
pub(super) struct Rule {
    /// When it applies, for the manual.
    #[cfg_attr(not(test), expect(dead_code, reason = "a test writes the manual's table"))]
    pub(super) meaning: &'static str,
    pub(super) findings: &'static [Finding],
    pub(super) advice: Advice,
}

/// Returns the members or other details that show a problem. There is none if it returns nothing.
type Evidence = fn(&View<'_>) -> Vec<String>;

/// One way in which a problem shows.
pub(super) struct Finding {
    pub(super) kind: ProblemKind,
    /// The message, with `{}` for the evidence.
    text: &'static str,
    evidence: Evidence,
    form: Form,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    All,
    Each,
    Unexplained,
}

/// Defines one problem that lists all of its evidence.
pub(super) const fn all(kind: ProblemKind, text: &'static str, evidence: Evidence) -> Finding {
    Finding { kind, text, evidence, form: Form::All }
}

/// Defines a problem for each piece of evidence.
pub(super) const fn each(kind: ProblemKind, text: &'static str, evidence: Evidence) -> Finding {
    Finding { kind, text, evidence, form: Form::Each }
}

/// Like [`all`], for a symptom that any other problem explains. It is only ever reported alone.
pub(super) const fn unexplained(
    kind: ProblemKind,
    text: &'static str,
    evidence: Evidence,
) -> Finding {
    Finding { kind, text, evidence, form: Form::Unexplained }
}

/// What to do about a problem.
pub(super) enum Advice {
    /// A reason and a command.
    Run(&'static str, &'static str),
    /// A reason and the arguments of `tripod center`.
    Center(&'static str, &'static str),
    /// A summary for the manual, and what chooses the step. Without one, the next problem's is taken.
    Choose(
        #[cfg_attr(not(test), expect(dead_code, reason = "a test writes the manual's table"))]
        &'static str,
        fn(&View<'_>, &Case<'_>) -> Option<NextStep>,
    ),
}

impl Advice {
    fn step(&self, view: &View<'_>, case: &Case<'_>) -> Option<NextStep> {
        match *self {
            Self::Run(reason, command) => Some(step(reason, command)),
            Self::Center(reason, args) => Some(step(reason, center_command(view, args))),
            Self::Choose(_, choose) => choose(view, case),
        }
    }
}

/// Returns the problems that `rules` find, most severe first, and the step for the first that has one.
pub(super) fn apply(rules: &[Rule], view: &View<'_>) -> (Vec<Problem>, Option<NextStep>) {
    let mut found = Vec::new();
    for Rule { findings, advice, .. } in rules {
        for finding in *findings {
            let evidence = (finding.evidence)(view);
            let size = if finding.form == Form::Each { 1 } else { evidence.len().max(1) };
            found.extend(evidence.chunks(size).map(|it| (finding, it.to_vec(), advice)));
        }
    }
    found.sort_by_key(|(finding, ..)| (finding.form == Form::Unexplained, finding.kind));
    let causes = found.iter().filter(|(finding, ..)| finding.form != Form::Unexplained).count();
    found.truncate(causes.max(1));
    let problems: Vec<Problem> = found
        .iter()
        .map(|(finding, evidence, _)| Problem {
            kind: finding.kind,
            message: finding.text.replace("{}", &evidence.join(", ")),
        })
        .collect();
    let next = found.iter().find_map(|(finding, evidence, advice)| {
        advice.step(view, &Case { kind: finding.kind, evidence, problems: &problems })
    });
    (problems, next)
}
