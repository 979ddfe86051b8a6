//! Names that the control plane and the agents share for node-local persistent volumes.
//!
//! The control plane creates the PersistentVolume. Its node creates the directory on first use and
//! deletes it once the volume is reclaimed.

/// The `provisioner` of StorageClasses whose volumes are directories on one node.
pub const PROVISIONER: &str = "tripod.io/local";
/// Name of the built-in default StorageClass.
pub const CLASS: &str = "tripod-local";
/// Annotation of a PersistentVolume that names its provisioner.
pub const PROVISIONED_BY_ANNOTATION: &str = "pv.kubernetes.io/provisioned-by";
/// Label of a volume that names the node with its data.
pub const NODE_LABEL: &str = "tripod.io/volume-node";
/// Annotation with the directory of a volume. The node sets it after creating the directory, and
/// never creates it again.
pub const DIRECTORY_ANNOTATION: &str = "tripod.io/volume-directory";
/// Finalizer that keeps a reclaimed volume until its node has deleted the data.
pub const FINALIZER: &str = "tripod.io/volume-data";
