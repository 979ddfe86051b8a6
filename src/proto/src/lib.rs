//! etcd's protobuf messages and gRPC clients, generated at build time and shared by the server, the
//! CLI and the load generator.

#[cfg(feature = "grpc-client")]
pub mod unary;

/// Defines a module for each protobuf package.
macro_rules! packages {
    ($($(#[$doc:meta])* $module:ident = $package:tt;)*) => {$(
        $(#[$doc])*
        #[allow(missing_docs, clippy::all, unreachable_pub, reason = "generated")]
        pub mod $module {
            include!(concat!(env!("OUT_DIR"), "/", $package, ".rs"));
        }
    )*};
}

packages! {
    /// Keys, values, events.
    mvccpb = "mvccpb";
    /// Users, roles, permissions.
    authpb = "authpb";
    /// The v3 services.
    etcdserverpb = "etcdserverpb";
    /// Locks.
    v3lockpb = "v3lockpb";
    /// Elections.
    v3electionpb = "v3electionpb";
    /// gRPC's health checking.
    health = "grpc.health.v1";
    /// gRPC's server reflection.
    reflection = "grpc.reflection.v1";
}

/// The encoded `FileDescriptorSet` of all of the above, for the JSON gateway's tables.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Implements `Debug` with the user name only, omitting the password.
macro_rules! debug_without_password {
    ($($message:ty),*) => {
        $(impl std::fmt::Debug for $message {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($message)).field("name", &self.name).finish_non_exhaustive()
            }
        })*
    };
}

debug_without_password!(
    authpb::User,
    etcdserverpb::AuthenticateRequest,
    etcdserverpb::AuthUserAddRequest,
    etcdserverpb::AuthUserChangePasswordRequest
);

impl std::fmt::Debug for etcdserverpb::AuthenticateResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AuthenticateResponse").field("header", &self.header).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::etcdserverpb as pb;

    /// CVE-2021-28235, GHSA-528j: requests with passwords were written to a debug log.
    #[test]
    fn debug_output_redacts_secrets() {
        let (name, secret) = ("alice".to_owned(), "S3cret".to_owned());
        let outputs = [
            format!(
                "{:?}",
                pb::AuthenticateRequest { name: name.clone(), password: secret.clone() }
            ),
            format!(
                "{:?}",
                pb::AuthUserAddRequest {
                    name: name.clone(),
                    password: secret.clone(),
                    hashed_password: secret.clone(),
                    ..Default::default()
                }
            ),
            format!(
                "{:?}",
                pb::AuthUserChangePasswordRequest {
                    name: name.clone(),
                    password: secret.clone(),
                    hashed_password: secret.clone(),
                }
            ),
            format!(
                "{:?}",
                super::authpb::User {
                    name: name.as_bytes().to_vec().into(),
                    password: secret.as_bytes().to_vec().into(),
                    ..Default::default()
                }
            ),
        ];
        for text in outputs {
            assert!(text.contains("alice") && !text.contains("S3cret"), "{text}");
        }
        let response = pb::AuthenticateResponse { header: None, token: secret };
        assert!(!format!("{response:?}").contains("S3cret"), "{response:?}");
    }
}
