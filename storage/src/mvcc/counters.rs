//! Operation counters for metrics. They are local to a member and reset on restart.

/// Counts of the operations applied by this member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpCounters {
    /// Puts, including those in transactions.
    pub puts: u64,
    /// Total size of the keys and values put.
    pub put_bytes: u64,
    /// Deletes, including those in transactions and those caused by lease revocation.
    pub deletes: u64,
    /// Range operations in applied transactions.
    pub ranges: u64,
    /// Commands with more than one operation.
    pub txns: u64,
    /// Leases granted.
    pub leases_granted: u64,
    /// Leases revoked, including expired ones.
    pub leases_revoked: u64,
    /// Leases expired.
    pub leases_expired: u64,
}

impl OpCounters {
    /// Adds the operations of one command.
    pub(crate) fn add_command(&mut self, command: Self) {
        self.puts += command.puts;
        self.put_bytes += command.put_bytes;
        self.deletes += command.deletes;
        self.ranges += command.ranges;
        self.txns += u64::from(command.puts + command.deletes + command.ranges > 1);
    }
}
