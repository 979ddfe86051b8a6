//! Endpoint discovery with DNS SRV records (`--discovery-srv`).

use tripod::config::discovery;

use super::{
    error::{Error, ErrorKind},
    flags::GlobalFlags,
};
use crate::{dns, output::note};

/// Replaces `--endpoints` with the discovered endpoints if `--discovery-srv` is set.
///
/// # Errors
/// Fails if the DNS lookup fails.
pub(crate) async fn endpoints(global: &mut GlobalFlags) -> Result<(), Error> {
    if global.discovery_srv.is_empty() {
        return Ok(());
    }
    let resolver = dns::resolver().map_err(Error::usage)?;
    let (domain, name) = (&global.discovery_srv, &global.discovery_srv_name);
    let discovered = discovery::client_endpoints(domain, name, resolver).await;
    let discovered = discovered.map_err(|error| Error::new(ErrorKind::Other, error.to_string()))?;
    let (accepted, ignored) = filter_insecure(discovered, !global.insecure_discovery);
    for endpoint in ignored {
        note!("ignoring discovered insecure endpoint {endpoint:?}");
    }
    // Like etcdctl, fall back to `--endpoints` if nothing was discovered.
    if !accepted.is_empty() {
        global.endpoints = accepted;
    }
    Ok(())
}

/// Splits endpoints into accepted ones and those ignored as insecure.
fn filter_insecure(discovered: Vec<String>, secure_only: bool) -> (Vec<String>, Vec<String>) {
    discovered.into_iter().partition(|endpoint| !secure_only || endpoint.starts_with("https://"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secure_only_ignores_plaintext_endpoints() {
        let discovered = || vec!["https://a:1".to_owned(), "http://b:2".to_owned()];
        assert_eq!(filter_insecure(discovered(), false), (discovered(), vec![]));
        assert_eq!(
            filter_insecure(discovered(), true),
            (vec!["https://a:1".to_owned()], vec!["http://b:2".to_owned()])
        );
    }
}
