//! The ways to authenticate that an administrator can add to the built-in ones.

use std::{collections::HashMap, sync::Arc};

use hyper::HeaderMap;
use percent_encoding::percent_decode_str;

use super::{
    TokenDigest, User,
    config::{Anonymous, Configuration},
    oidc::Oidc,
    token_digest,
    webhook::Webhook,
};
use crate::outbound::Client;

/// The optional ways to authenticate. By default there is none, and requests may be anonymous.
#[derive(Debug, Default)]
pub struct Methods {
    /// The signature algorithms of ID tokens, such as `RS256`. Empty accepts all that are supported.
    pub signing_algorithms: Vec<String>,
    /// The server that is asked about the tokens that nothing else accepts.
    pub webhook: Option<Arc<Webhook>>,
    /// The headers in which an authenticating proxy names its user.
    pub proxy: ProxyHeaders,
    pub(super) providers: Vec<Oidc>,
    pub(super) static_tokens: HashMap<TokenDigest, User>,
    anonymous: Option<Anonymous>,
}

/// The lowercase header names of an authenticating proxy. The fields mean what kube-apiserver's
/// `--requestheader-*` flags mean.
#[derive(Debug, Default)]
pub struct ProxyHeaders {
    /// The common names that its certificate may have. Empty allows all.
    pub allowed_names: Vec<String>,
    /// The first of these with a value is the user name.
    pub username: Vec<String>,
    /// The first of these with a value is the UID.
    pub uid: Vec<String>,
    /// All values of these are groups.
    pub groups: Vec<String>,
    /// The rest of a name with such a prefix is a percent-encoded key of the user's `extra`.
    pub extra_prefixes: Vec<String>,
}

impl Methods {
    /// Creates the methods of a configuration.
    #[must_use]
    pub fn new(config: Configuration) -> Self {
        let providers = config.jwt.into_iter().map(Oidc::new).collect();
        Self { providers, anonymous: config.anonymous, ..Self::default() }
    }

    /// Adds the tokens of a CSV file, whose columns are the token, the user name, the UID, and
    /// optionally groups between commas. Lines that start with `#` are comments.
    ///
    /// # Errors
    /// Returns a message that names the first invalid line, and quotes no token.
    pub fn add_static_tokens(&mut self, file: &str) -> Result<(), String> {
        for (line, text) in (1..).zip(file.lines()) {
            let entry = parse_token(text).map_err(|cause| format!("line {line}: {cause}"))?;
            let Some((token, user)) = entry else { continue };
            if self.static_tokens.insert(token_digest(&token), user).is_some() {
                return Err(format!("line {line}: an earlier line has the same token"));
            }
        }
        Ok(())
    }

    /// Answers all requests without credentials with status 401.
    ///
    /// # Errors
    /// Fails if the configuration already says where they are allowed.
    pub fn reject_anonymous(&mut self) -> Result<(), &'static str> {
        let earlier = self.anonymous.replace(Anonymous::default());
        earlier.map_or(Ok(()), |_| {
            Err("--authentication-config has an `anonymous` section; use only one")
        })
    }

    pub(super) fn allows_anonymous(&self, path: &str) -> bool {
        self.anonymous.as_ref().is_none_or(|it| it.allows(path))
    }

    /// Keeps the keys of the providers current. Never returns.
    pub(crate) async fn run(&self, client: &Client) {
        futures::future::join_all(self.providers.iter().map(|it| it.run(client))).await;
        std::future::pending().await
    }
}

/// Parses a line of a token file, unless it is blank or a comment.
fn parse_token(line: &str) -> Result<Option<(String, User)>, &'static str> {
    const SYNTAX: &str =
        "expected TOKEN,USER,UID[,\"GROUP,GROUP\"], with commas, and LF or CRLF after it";
    // CSV recognizes a quote only directly after a comma.
    let parts = line.split('"').enumerate().map(|(n, it)| if n % 2 == 0 { it.trim() } else { it });
    let parts = Vec::from_iter(parts);
    if parts[0].starts_with('#') {
        return Ok(None);
    }
    if parts.last().is_some_and(|it| it.starts_with('#') || it.contains(" #")) {
        return Err("a comment needs a line of its own");
    }
    if parts.len() % 2 == 0 {
        return Err("a quote is not closed");
    }
    let line = parts.join("\"");
    let reader = csv::ReaderBuilder::new().has_headers(false).from_reader(line.as_bytes());
    let record = reader.into_records().next().and_then(Result::ok).unwrap_or_default();
    let mut fields = Vec::from_iter(record.iter().map(str::trim));
    while fields.len() > 3 && fields.last() == Some(&"") {
        fields.pop();
    }
    let (token, name, uid, groups) = match fields[..] {
        // A spreadsheet quotes a comment, and fills an empty row with commas.
        [first, ..] if first.starts_with('#') => return Ok(None),
        _ if fields.concat().is_empty() => return Ok(None),
        [token, name, uid] => (token, name, uid, ""),
        [token, name, uid, groups] => (token, name, uid, groups),
        _ => return Err(SYNTAX),
    };
    if token.is_empty() || name.is_empty() {
        return Err(SYNTAX);
    }
    if token.eq_ignore_ascii_case("token") || groups.eq_ignore_ascii_case("groups") {
        return Err("it names the columns; delete it, or start it with #");
    }
    let groups = groups.split(',').map(str::trim).filter(|it| !it.is_empty()).map(str::to_owned);
    let (name, uid) = (name.to_owned(), uid.to_owned());
    Ok(Some((token.to_owned(), User { name, groups: groups.collect(), uid, ..User::default() })))
}

impl ProxyHeaders {
    /// Removes the headers, so that no other server believes them, and returns the user they name.
    pub(super) fn take_user(&self, headers: &mut HeaderMap) -> Option<User> {
        let is_extra = |name: &&hyper::header::HeaderName| {
            self.extra_prefixes.iter().any(|prefix| name.as_str().starts_with(prefix))
        };
        let extra: Vec<_> = headers.keys().filter(is_extra).map(ToString::to_string).collect();
        let mut take = |names: &[String]| {
            let mut values = Vec::new();
            for name in names {
                let all = headers.get_all(name).iter().filter(|value| !value.is_empty());
                values.extend(all.map(|it| String::from_utf8_lossy(it.as_bytes()).into_owned()));
                headers.remove(name);
            }
            values
        };
        let [name, uid] = [&self.username, &self.uid].map(|names| take(names).into_iter().next());
        let mut user =
            User { groups: take(&self.groups), uid: uid.unwrap_or_default(), ..User::default() };
        for header in extra.chunks(1) {
            let key =
                self.extra_prefixes.iter().find_map(|prefix| header[0].strip_prefix(prefix))?;
            let key = percent_decode_str(key).decode_utf8_lossy().into_owned();
            user.extra.entry(key).or_default().extend(take(header));
        }
        Some(User { name: name?, ..user })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_file_errors_name_the_line_but_not_the_token() {
        for second in [
            "secret,b",
            ",b,2",
            "secret,,2",
            "first,b,2",
            "secret,b,2,one,two",
            "secret;b;2",
            "secret,b,2,dev # ops",
            "secret,b,2,\"one\nthird,c,3,two",
            "Token,user,uid",
        ] {
            let file = format!("first,a,1,\"one,two\"\n{second}\n");
            let error = Methods::default().add_static_tokens(&file).unwrap_err();
            assert!(error.starts_with("line 2: ") && !error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn token_file_is_read_as_its_author_meant_it() {
        for file in [
            "s3,alice,1,\"dev,ops\"",
            " s3, alice, 1, \"dev, ops\" ,\r\n  \n,,,\n",
            "#old,bob,2,system:masters\n # a \"note\n\"#a,b\",c,d\n\"s3\",alice,1,\"dev,ops,\"",
        ] {
            let mut methods = Methods::default();
            methods.add_static_tokens(file).unwrap();
            assert_eq!(methods.static_tokens.len(), 1, "{file}");
            let User { name, uid, groups, .. } = &methods.static_tokens[&token_digest("s3")];
            assert_eq!([name, uid, &groups.join("|")], ["alice", "1", "dev|ops"], "{file}");
        }
    }
}
