//! Maps HTTP paths to RPCs.

use std::{collections::HashMap, sync::OnceLock};

use crate::etcd::{
    grpc::methods::METHODS,
    json::{Method, Schema},
};

/// The RPC that serves an HTTP path.
pub(super) struct Route {
    /// gRPC path.
    pub(super) method_path: &'static str,
    pub(super) method: Method,
}

/// All routes by HTTP path.
pub(super) struct Routes(HashMap<&'static str, Route>);

impl Routes {
    pub(super) fn etcd() -> &'static Self {
        static ROUTES: OnceLock<Routes> = OnceLock::new();
        ROUTES.get_or_init(|| {
            let mut routes = HashMap::new();
            for entry in METHODS {
                let method = Schema::etcd().method(entry.path);
                let method = method.expect("every method has a descriptor");
                for path in entry.gateway {
                    routes.insert(*path, Route { method_path: entry.path, method: method.clone() });
                }
            }
            Self(routes)
        })
    }

    pub(super) fn find(&self, path: &str) -> Option<&Route> {
        self.0.get(path)
    }
}
