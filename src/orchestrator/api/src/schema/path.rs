//! Field paths that are formatted only if they are reported.

use std::fmt;

/// Maximum bytes of a key or value in a message, which may repeat it many times.
const QUOTED_BYTES_MAX: usize = 320;

/// A path such as `spec.ports[0].name`, as a list linked through the call stack.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Path<'a> {
    Root(&'a str),
    Field(&'a Path<'a>, &'a str),
    Key(&'a Path<'a>, &'a str),
    Index(&'a Path<'a>, usize),
}

impl<'a> Path<'a> {
    pub(crate) const ROOT: Path<'static> = Path::Root("");

    pub(crate) fn field(&'a self, name: &'a str) -> Self {
        Self::Field(self, name)
    }

    pub(crate) fn key(&'a self, key: &'a str) -> Self {
        Self::Key(self, key)
    }

    pub(crate) fn index(&'a self, index: usize) -> Self {
        Self::Index(self, index)
    }

    /// Formats the path without list indexes and map keys, as Go's type errors do.
    pub(crate) fn without_subscripts(&self) -> String {
        match self {
            Self::Root(root) => (*root).to_owned(),
            Self::Field(parent, name) => {
                Path::Root(&parent.without_subscripts()).field(name).to_string()
            }
            Self::Key(parent, _) | Self::Index(parent, _) => parent.without_subscripts(),
        }
    }
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Root(root) => f.write_str(root),
            Self::Field(Self::Root(""), name) => f.write_str(abbreviate(name)),
            Self::Field(parent, name) => write!(f, "{parent}.{}", abbreviate(name)),
            Self::Key(parent, key) => write!(f, "{parent}[{}]", abbreviate(key)),
            Self::Index(parent, index) => write!(f, "{parent}[{index}]"),
        }
    }
}

impl From<Path<'_>> for String {
    fn from(path: Path<'_>) -> Self {
        path.to_string()
    }
}

/// Shortens text for use in a message.
pub(crate) fn abbreviate(text: &str) -> &str {
    let end = (0..=text.len().min(QUOTED_BYTES_MAX)).rfind(|end| text.is_char_boundary(*end));
    &text[..end.unwrap_or(0)]
}
