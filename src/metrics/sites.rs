//! The state of the sites and of the tiebreaker, and the current RPO.

use super::{MetricsSource, text::TextEncoder};

impl MetricsSource {
    /// Only a multi-site cluster has samples, and only its leader those of the RPO.
    pub(super) fn sites(&self, text: &mut TextEncoder) {
        let (in_sync, cluster_id) =
            (self.client.sites_in_sync(), self.client.identity().cluster_id);
        for (name, help, value) in [
            (
                "tripod_sites_in_sync",
                "Whether default writes are acknowledged once two sites have them.",
                in_sync,
            ),
            (
                "tripod_site_refuses_writes",
                "Whether default writes fail or wait for lack of the remote site.",
                in_sync.map(|_| self.client.refuses_writes()),
            ),
            (
                "tripod_tiebreaker_usable",
                "Whether this member can use the tiebreaker.",
                self.tiebreaker.as_ref().map(|it| it.report(cluster_id).error.is_none()),
            ),
        ] {
            let mut family = text.family(name, "gauge", help);
            if let Some(value) = value {
                family.sample(&[], u8::from(value));
            }
        }
        let losses = self.client.node().site_losses();
        let help = "Number of committed writes persisted only in this site, acknowledged or not.";
        let mut family = text.family("tripod_site_loss_writes", "gauge", help);
        losses.iter().for_each(|loss| family.sample(&[("site", &loss.site)], loss.lag.writes));
        let help = "Log bytes of the writes persisted only in this site.";
        let mut family = text.family("tripod_site_loss_bytes", "gauge", help);
        losses.iter().for_each(|loss| family.sample(&[("site", &loss.site)], loss.lag.bytes));
        let help = "Age of the oldest write persisted only in this site.";
        let mut family = text.family("tripod_site_loss_seconds", "gauge", help);
        losses
            .iter()
            .for_each(|loss| family.sample(&[("site", &loss.site)], loss.lag.age.as_secs_f64()));
    }
}
