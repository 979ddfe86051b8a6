//! Flood protection: rate limits for resets, pings and idle frames (frames that carry no request).

use std::time::{Duration, Instant};

use crate::transport::limits::{Limits, PING_STRIKES_MAX};

/// Idle frame tokens refunded per response, since some clients adjust windows on every call.
const IDLE_FRAMES_PER_RESPONSE: u32 = 4;
/// Window updates allowed per frame sent: one for the stream and one for the connection.
const UPDATES_PER_FRAME: u32 = 2;
/// Maximum number of window update credits that a client can accumulate.
const UPDATES_MAX: u32 = 1 << 16;
/// Bytes of sent data that refund one idle frame token.
const BYTES_PER_IDLE_FRAME: usize = 4096;

/// Refills at `per_s` tokens per second, up to `burst`.
#[derive(Debug)]
pub(super) struct TokenBucket {
    available: u32,
    burst: u32,
    per_s: u32,
    last_refill: Instant,
}

impl TokenBucket {
    fn new(burst: u32, per_s: u32, now: Instant) -> Self {
        Self { available: burst, burst, per_s, last_refill: now }
    }

    /// Takes `cost` tokens. Returns `false` if there are not enough.
    fn take(&mut self, cost: u32, now: Instant) -> bool {
        if self.available < cost {
            let elapsed_ms = now.saturating_duration_since(self.last_refill).as_millis();
            let refill = elapsed_ms.saturating_mul(u128::from(self.per_s)) / 1000;
            if refill > 0 {
                self.available = u32::try_from(refill).map_or(self.burst, |refill| {
                    self.available.saturating_add(refill).min(self.burst)
                });
                self.last_refill = now;
            }
        }
        match self.available.checked_sub(cost) {
            Some(available) => self.available = available,
            None => return false,
        }
        true
    }

    fn refund(&mut self, tokens: u32) {
        self.available = self.available.saturating_add(tokens).min(self.burst);
    }
}

/// Detects clients that send too many unproductive frames.
#[derive(Debug)]
pub(super) struct FloodGuard {
    resets: TokenBucket,
    idle_frames: TokenBucket,
    ping_interval_min: Duration,
    ping_strikes: u32,
    last_ping: Option<Instant>,
    /// Whether headers or data were sent since the last ping. Clients then ping to estimate
    /// bandwidth.
    sent_since_ping: bool,
    /// Sent bytes not yet converted to idle frame tokens.
    sent_bytes: usize,
    /// Number of window updates justified by sent frames.
    update_credits: u32,
}

/// A rate limit was exceeded. Holds the debug data of the `ENHANCE_YOUR_CALM` GOAWAY.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Flood(pub &'static str);

impl FloodGuard {
    pub(super) fn new(limits: &Limits, now: Instant) -> Self {
        Self {
            resets: TokenBucket::new(limits.resets_burst, limits.resets_per_s, now),
            idle_frames: TokenBucket::new(limits.idle_frames_burst, limits.idle_frames_per_s, now),
            ping_interval_min: limits.ping_interval_min,
            ping_strikes: 0,
            last_ping: None,
            sent_since_ping: false,
            sent_bytes: 0,
            update_credits: 0,
        }
    }

    /// Records a stream that was canceled, rejected or malformed before its response
    /// (CVE-2023-44487).
    pub(super) fn on_reset(&mut self, now: Instant) -> Result<(), Flood> {
        if self.resets.take(1, now) { Ok(()) } else { Err(Flood("too_many_resets")) }
    }

    /// Records a completed response, which refunds tokens for resets and idle frames.
    pub(super) fn on_response(&mut self) {
        self.resets.refund(1);
        self.idle_frames.refund(IDLE_FRAMES_PER_RESPONSE);
    }

    /// Charges for a frame that causes work but carries no request.
    pub(super) fn on_idle_frame(&mut self, cost: u32, now: Instant) -> Result<(), Flood> {
        if self.idle_frames.take(cost, now) { Ok(()) } else { Err(Flood("too_many_frames")) }
    }

    /// Records that headers or `bytes` of data were sent.
    pub(super) fn on_sent(&mut self, bytes: usize) {
        self.sent_since_ping = true;
        self.update_credits =
            self.update_credits.saturating_add(UPDATES_PER_FRAME).min(UPDATES_MAX);
        self.sent_bytes += bytes;
        if self.sent_bytes >= BYTES_PER_IDLE_FRAME {
            let frames = self.sent_bytes / BYTES_PER_IDLE_FRAME;
            self.idle_frames.refund(u32::try_from(frames).unwrap_or(u32::MAX));
            self.sent_bytes %= BYTES_PER_IDLE_FRAME;
        }
    }

    /// Records a window update that unblocks nothing. It is free if it follows sent frames.
    pub(super) fn on_window_update(&mut self, now: Instant) -> Result<(), Flood> {
        match self.update_credits.checked_sub(1) {
            Some(credits) => {
                self.update_credits = credits;
                Ok(())
            }
            None => self.on_idle_frame(1, now),
        }
    }

    /// Records a ping. Pings after traffic are always allowed. Otherwise one is allowed per
    /// interval, and two consecutive violations are tolerated.
    pub(super) fn on_ping(&mut self, now: Instant) -> Result<(), Flood> {
        let last = self.last_ping.replace(now);
        if std::mem::take(&mut self.sent_since_ping) {
            self.ping_strikes = 0;
            return Ok(());
        }
        if last.is_some_and(|last| now.saturating_duration_since(last) < self.ping_interval_min) {
            self.ping_strikes += 1;
        }
        if self.ping_strikes > PING_STRIKES_MAX { Err(Flood("too_many_pings")) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_refill_over_time_and_on_response() {
        let now = Instant::now();
        let limits = Limits { resets_burst: 2, resets_per_s: 10, ..Limits::default() };
        let mut guard = FloodGuard::new(&limits, now);
        assert!(guard.on_reset(now).is_ok() && guard.on_reset(now).is_ok());
        assert_eq!(guard.on_reset(now), Err(Flood("too_many_resets")));
        guard.on_response();
        assert!(guard.on_reset(now).is_ok());
        assert!(guard.on_reset(now + Duration::from_millis(50)).is_err());
        assert!(guard.on_reset(now + Duration::from_millis(100)).is_ok());
    }

    #[test]
    fn limits_unsolicited_window_updates() {
        let now = Instant::now();
        let limits = Limits { idle_frames_burst: 3, idle_frames_per_s: 0, ..Limits::default() };
        let mut guard = FloodGuard::new(&limits, now);
        for _ in 0..100 {
            guard.on_sent(10);
            assert!(guard.on_window_update(now).is_ok() && guard.on_window_update(now).is_ok());
        }
        assert!((0..3).all(|_| guard.on_window_update(now).is_ok()));
        assert_eq!(guard.on_window_update(now), Err(Flood("too_many_frames")));
    }

    #[test]
    fn limits_pings_without_traffic() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut guard = FloodGuard::new(&Limits::default(), start);
        for ms in 0..100 {
            guard.on_sent(0);
            assert!(guard.on_ping(at(ms)).is_ok());
        }
        assert!(guard.on_ping(at(200)).is_ok() && guard.on_ping(at(300)).is_ok());
        assert_eq!(guard.on_ping(at(400)), Err(Flood("too_many_pings")));
        let mut slow = FloodGuard::new(&Limits::default(), start);
        for n in 0..100 {
            assert!(slow.on_ping(at(n * 5000)).is_ok());
        }
    }
}
