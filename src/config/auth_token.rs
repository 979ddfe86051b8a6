//! Parses `--auth-token`: the token type and JWT options.

use std::{str::FromStr, time::Duration};

use super::duration;

/// Lifetime of a JWT when none is given, as in etcd.
const DEFAULT_JWT_TTL: Duration = Duration::from_secs(300);

/// The auth token type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthToken {
    /// A random token that is valid on all members until it expires.
    Simple,
    /// A signed JSON Web Token.
    Jwt(JwtOptions),
}

/// JWT signing options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwtOptions {
    /// Path to the verification key. If empty, it is derived from the private key.
    pub pub_key: String,
    /// Path to the signing key.
    pub priv_key: String,
    /// Path to a directory of further keys that verify tokens, for key rotation. May be empty.
    pub trusted_keys: String,
    /// Algorithm by JWA name, such as `RS256`.
    pub sign_method: String,
    /// Token lifetime.
    pub ttl: Duration,
}

/// An invalid `--auth-token` value. The message matches etcd.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("auth: invalid auth options")]
pub struct AuthTokenError;

impl FromStr for AuthToken {
    type Err = AuthTokenError;

    fn from_str(text: &str) -> Result<Self, AuthTokenError> {
        let (kind, options) = text.split_once(',').unwrap_or((text, ""));
        match kind {
            // etcd accepts and ignores options for simple tokens.
            "" | "simple" => Ok(Self::Simple),
            "jwt" => parse_jwt(options).map(Self::Jwt),
            _ => Err(AuthTokenError),
        }
    }
}

fn parse_jwt(options: &str) -> Result<JwtOptions, AuthTokenError> {
    let mut jwt = JwtOptions {
        pub_key: String::new(),
        priv_key: String::new(),
        trusted_keys: String::new(),
        sign_method: String::new(),
        ttl: DEFAULT_JWT_TTL,
    };
    for option in options.split(',').filter(|option| !option.is_empty()) {
        let (name, value) = option.split_once('=').ok_or(AuthTokenError)?;
        match name {
            "pub-key" => value.clone_into(&mut jwt.pub_key),
            "priv-key" => value.clone_into(&mut jwt.priv_key),
            "trusted-keys" => value.clone_into(&mut jwt.trusted_keys),
            "sign-method" => value.clone_into(&mut jwt.sign_method),
            "ttl" => jwt.ttl = duration::parse(value).map_err(|_| AuthTokenError)?,
            _ => return Err(AuthTokenError),
        }
    }
    if jwt.sign_method.is_empty() || (jwt.pub_key.is_empty() && jwt.priv_key.is_empty()) {
        return Err(AuthTokenError);
    }
    Ok(jwt)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_token_types_and_options() {
        let jwt = "jwt,pub-key=a.pub,priv-key=a.pem,sign-method=RS256,ttl=10m";
        let AuthToken::Jwt(options) = jwt.parse().unwrap() else { panic!("not a JWT") };
        assert_eq!(options.priv_key, "a.pem");
        assert_eq!(options.ttl, Duration::from_secs(600));
        assert_eq!("simple".parse(), Ok(AuthToken::Simple));
        for invalid in ["foo", "jwt", "jwt,sign-method=RS256", "jwt,pub-key=a,sign-method=x,y=z"] {
            assert_eq!(invalid.parse::<AuthToken>(), Err(AuthTokenError), "{invalid}");
        }
    }
}
