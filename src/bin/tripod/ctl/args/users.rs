//! Arguments of `auth`, `user` and `role`.

use clap::Subcommand;

use super::{PermissionArgs, Positional};

#[derive(Debug, Subcommand)]
pub(in crate::ctl) enum AuthCommand {
    /// Enable authentication
    Enable(Positional),
    /// Disable authentication
    Disable(Positional),
    /// Show whether authentication is enabled
    Status(Positional),
}

#[derive(Debug, Subcommand)]
pub(in crate::ctl) enum UserCommand {
    /// Add a user, given as NAME:PASSWORD or as NAME to prompt for the password
    Add {
        #[command(flatten)]
        name: Positional,
        /// Prompt for the password; set to false to read it from standard input
        #[arg(long, default_value = "true")]
        interactive: bool,
        /// Password of the new user
        #[arg(long, default_value = "")]
        new_user_password: String,
        /// Create a user without a password, for certificate authentication only
        #[arg(long)]
        no_password: bool,
    },
    /// Remove a user
    Delete(Positional),
    /// Show a user's roles
    Get {
        #[command(flatten)]
        name: Positional,
        /// Also show the permissions of each role
        #[arg(long)]
        detail: bool,
    },
    /// List all users
    List(Positional),
    /// Change a user's password
    Passwd {
        #[command(flatten)]
        name: Positional,
        /// Prompt for the password; set to false to read it from standard input
        #[arg(long, default_value = "true")]
        interactive: bool,
    },
    /// Grant a role to a user
    GrantRole(Positional),
    /// Revoke a role from a user
    RevokeRole(Positional),
}

#[derive(Debug, Subcommand)]
pub(in crate::ctl) enum RoleCommand {
    /// Add a role
    Add(Positional),
    /// Remove a role
    Delete(Positional),
    /// Show a role's permissions
    Get(Positional),
    /// List all roles
    List(Positional),
    /// Grant a role read, write or readwrite permission on a key or range
    GrantPermission(PermissionArgs),
    /// Revoke a role's permission on a key or range
    RevokePermission(PermissionArgs),
}
