//! Matches events to watchers. Delivery is left to the server.
//!
//! | item | purpose |
//! |---|---|
//! | `EventRing` | a ring buffer of recent events, shared by all watchers |
//! | [`Listener`] | a guard that enables event buffering |
//! | [`WatcherSet`] | finds the watchers of a key |
//! | [`Filters`] | the event types that a watcher excludes |
//! | [`fragments`] | splits a large response into several messages |

mod interval;
mod message;
mod ring;
mod set;

pub(crate) use self::ring::EventRing;
pub use self::{
    message::{Filters, encoded_event_bytes, fragments},
    ring::Listener,
    set::WatcherSet,
};
