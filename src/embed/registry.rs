//! The application's handle for Kubernetes objects. Like the client, it outlives each run of the
//! member.

use std::{
    fmt,
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use futures::{
    Stream, StreamExt as _,
    stream::{self, BoxStream},
};
use parking_lot::Mutex;
use serde_json::Value;
use tripod_common::durability::Durability;
use tripod_control_plane::{
    cache::Change,
    objects::{kinds::Resource, status::Status},
    registry::{self, Preconditions},
    strategy::{DeleteOptions, Subresource},
};

use crate::{
    api::{
        Unavailable,
        connection::{Attachment, Connection, Connector, Detached, Revocable},
    },
    server::Member,
};

/// Reads, writes and watches Kubernetes objects without HTTP, as an administrator.
///
/// Objects go through the same defaults, admission and validation as those of kubectl. Errors are
/// the API's [`Status`]. While the member is not serving, calls fail with code 503, or with 504 if
/// a write was in flight and may have been applied.
///
/// # Examples
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use tripod::{Tripod, orchestrator::{objects::json, resources::config_maps}};
///
/// let tripod = Tripod::builder().in_memory().orchestrator("127.0.0.1:0").start().await?;
/// let registry = tripod.registry().expect("the orchestrator is enabled");
///
/// let mut changes = registry.watch(config_maps())?;
/// let shop = json!({ "metadata": { "name": "shop" }, "data": { "color": "blue" } });
/// registry.create(config_maps(), "default", shop).await?;
/// while &*changes.next().await.unwrap()?.object().key.name != "shop" {}
///
/// let paint = |shop: &mut serde_json::Value| shop["data"]["color"] = "red".into();
/// registry.update(config_maps(), "default", "shop", paint).await?;
/// assert_eq!(registry.get(config_maps(), "default", "shop").await?["data"]["color"], "red");
/// registry.delete(config_maps(), "default", "shop", Default::default()).await?;
/// # Ok(tripod.shutdown().await?) }
/// ```
#[derive(Clone)]
pub struct Registry {
    connection: Connection,
    current: Arc<Mutex<Option<Arc<Revocable<registry::Registry>>>>>,
    durability: Option<Durability>,
}

impl fmt::Debug for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Registry").finish_non_exhaustive()
    }
}

fn unavailable(reason: Unavailable) -> Status {
    Status::unavailable(reason.to_string())
}

/// Waits until the default namespace exists, so that the application's first write can succeed.
pub(super) async fn wait_for_bootstrap(member: &Member) {
    if let Some(registry) = member.registry(member.client()).filter(|it| !it.settings.safe_mode) {
        registry.wait_for_bootstrap().await;
    }
}

impl Registry {
    pub(super) fn new(connector: &Connector) -> Self {
        let connection = connector.client().connection().clone();
        Self { connection, current: Arc::default(), durability: None }
    }

    /// Routes calls to `member`, whose client has just been attached.
    pub(super) fn attach(&self, member: &Member) {
        let hold = |attachment: Attachment| {
            attachment.hold(|client| member.registry(&client).expect("the orchestrator is enabled"))
        };
        *self.current.lock() = self.connection.attachment().and_then(hold).ok().map(Arc::new);
    }

    /// Returns the current run of the member, and a function that borrows its registry. The result
    /// keeps the member alive, so the function may only be called by the attachment.
    fn current(
        &self,
    ) -> Result<(Attachment, impl FnOnce() -> Result<registry::Registry, Status> + use<>), Status>
    {
        let attachment = self.connection.attachment().map_err(unavailable)?;
        let held = self.current.lock().clone().ok_or_else(|| unavailable(Unavailable::Starting))?;
        let durability = self.durability;
        let adopt = move |registry: &mut registry::Registry| match durability {
            Some(durability) => registry.with_durability(durability),
            None => registry.clone(),
        };
        Ok((attachment, move || held.with(adopt).map_err(unavailable)))
    }

    async fn call<T, F>(&self, call: impl FnOnce(registry::Registry) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>> + Send + 'static,
    {
        let (attachment, registry) = self.current()?;
        let start = |_| {
            let call = registry().map(call);
            async move { call?.await }
        };
        attachment.run(start).await.unwrap_or_else(|Detached { reason, was_started }| {
            Err(if was_started { Status::timeout(reason.to_string()) } else { unavailable(reason) })
        })
    }

    fn read<T>(&self, read: impl FnOnce(&registry::Registry) -> T) -> Result<T, Status> {
        let (attachment, registry) = self.current()?;
        attachment.with(|_| Ok(read(&registry()?))).map_err(unavailable)?
    }

    /// Returns a handle whose writes wait for `durability` instead of the configured default. The
    /// default does not apply to Leases, Events, Nodes, CSRs, bindings and status.
    #[must_use]
    pub fn with_durability(&self, durability: Durability) -> Self {
        Self { durability: Some(durability), ..self.clone() }
    }

    /// Returns the resource of a kind, such as `("example.com/v1", "Widget")`. Built-in ones are
    /// also in [`resources`](crate::orchestrator::resources).
    ///
    /// # Errors
    /// Fails with `NotFound` unless this member knows an established definition of the kind.
    pub fn resource(&self, api_version: &str, kind: &str) -> Result<Resource, Status> {
        let catalog = self.read(|registry| registry.cache.catalog())?;
        catalog.find_by_kind(api_version, kind).cloned().ok_or_else(Status::no_such_path)
    }

    /// Returns an object, using a linearizable read. `namespace` is empty for cluster-scoped kinds.
    ///
    /// # Errors
    /// Fails with `NotFound` if there is none.
    pub async fn get(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
    ) -> Result<Value, Status> {
        let (resource, namespace, name) = (resource.clone(), namespace.to_owned(), name.to_owned());
        self.call(|registry| async move { registry.get(&resource, &namespace, &name).await }).await
    }

    /// Returns the objects in `namespace`, or in all namespaces if it is empty. They come from this
    /// member's cache, which may lag behind writes.
    ///
    /// # Errors
    /// Fails only while the member is not serving.
    pub fn list(&self, resource: &Resource, namespace: &str) -> Result<Vec<Value>, Status> {
        let objects = self.read(|registry| registry.cache.objects(resource, namespace))?;
        Ok(objects.iter().map(|object| object.value()).collect())
    }

    /// Returns the changes to `resource` from now on. To keep a copy of the objects, call this
    /// before [`Registry::list`].
    ///
    /// # Errors
    /// Fails only while the member is not serving.
    pub fn watch(&self, resource: &Resource) -> Result<Changes, Status> {
        let (attachment, registry) = self.current()?;
        let watch = attachment.with(|_| {
            let cache = registry()?.cache;
            Ok::<_, Status>(cache.watch(resource, cache.revision()))
        });
        let batches = stream::try_unfold(watch.map_err(unavailable)??, |mut watch| async move {
            let changes = watch.next().await.map_err(|it| Status::expired(it.to_string()))?;
            Ok::<_, Status>(Some((stream::iter(changes).map(Ok), watch)))
        });
        let changes = attachment.hold(|_| futures::TryStreamExt::try_flatten(batches).boxed());
        Ok(Changes(Some(changes.map_err(unavailable)?)))
    }

    /// Creates an object, and returns it as stored.
    ///
    /// # Errors
    /// Nothing is written on error, except that the outcome of a `Timeout` is unknown.
    pub async fn create(
        &self,
        resource: &Resource,
        namespace: &str,
        object: Value,
    ) -> Result<Value, Status> {
        let (resource, namespace) = (resource.clone(), namespace.to_owned());
        self.call(|it| async move { it.create(&resource, &namespace, object, false).await }).await
    }

    /// Applies `change` to the current object, except to its status, and returns the result.
    /// `change` is called again after a conflict.
    ///
    /// # Errors
    /// Same as [`Registry::create`].
    pub async fn update(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
        change: impl FnMut(&mut Value) + Send + 'static,
    ) -> Result<Value, Status> {
        self.update_part(resource, namespace, name, Subresource::Main, Box::new(change)).await
    }

    /// Like [`Registry::update`], but changes only the status.
    ///
    /// # Errors
    /// Same as [`Registry::create`].
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let builder = tripod::Tripod::builder().in_memory().orchestrator("127.0.0.1:0");
    /// # let tripod = builder.start().await?;
    /// # let registry = tripod.registry().unwrap();
    /// use tripod::orchestrator::{objects::json, resources::nodes};
    ///
    /// registry.create(nodes(), "", json!({ "metadata": { "name": "a" } })).await?;
    /// let report = |node: &mut serde_json::Value| node["status"]["capacity"]["cpu"] = "4".into();
    /// let node = registry.update_status(nodes(), "", "a", report).await?;
    /// assert_eq!(node["status"]["capacity"]["cpu"], "4");
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn update_status(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
        change: impl FnMut(&mut Value) + Send + 'static,
    ) -> Result<Value, Status> {
        self.update_part(resource, namespace, name, Subresource::Status, Box::new(change)).await
    }

    async fn update_part(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
        part: Subresource,
        mut change: Box<dyn FnMut(&mut Value) + Send>,
    ) -> Result<Value, Status> {
        let (resource, namespace, name) = (resource.clone(), namespace.to_owned(), name.to_owned());
        let change = move |current: &Value| {
            let mut object = current.clone();
            change(&mut object);
            Ok(object)
        };
        self.call(|registry| async move {
            registry.update(&resource, &namespace, &name, part, false, change).await
        })
        .await
    }

    /// Deletes an object, or starts its graceful deletion.
    ///
    /// # Errors
    /// Same as [`Registry::create`].
    pub async fn delete(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
        options: DeleteOptions,
    ) -> Result<(), Status> {
        let (resource, namespace, name) = (resource.clone(), namespace.to_owned(), name.to_owned());
        self.call(|registry| async move {
            let always = Preconditions::default();
            registry.delete(&resource, &namespace, &name, &options, &always, false).await.map(drop)
        })
        .await
    }
}

/// The changes to the objects of one resource, from [`Registry::watch`].
///
/// The stream ends after an error with code 410, which tells the reader to watch and list again. It
/// has then fallen too far behind, or the member has stopped serving and may return with another
/// history.
pub struct Changes(Option<Revocable<ChangeStream>>);

type ChangeStream = BoxStream<'static, Result<Arc<Change>, Status>>;

impl fmt::Debug for Changes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Changes").finish_non_exhaustive()
    }
}

impl Changes {
    /// Waits for the next change, or returns `None` after the end. Cancel safe.
    pub async fn next(&mut self) -> Option<Result<Arc<Change>, Status>> {
        poll_fn(|context| self.poll_next_unpin(context)).await
    }
}

impl Stream for Changes {
    type Item = Result<Arc<Change>, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(changes) = &self.0 else { return Poll::Ready(None) };
        let polled = changes.poll(context, |changes, context| changes.poll_next_unpin(context));
        let item = std::task::ready!(polled)
            .unwrap_or_else(|reason| Some(Err(Status::expired(format!("{reason}; list again")))));
        if !matches!(item, Some(Ok(_))) {
            self.0 = None;
        }
        Poll::Ready(item)
    }
}
