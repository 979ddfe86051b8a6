//! The seeds that CI runs. `scripts/simulate.sh` searches new ones.

#![cfg(all(target_os = "linux", target_arch = "x86_64", target_env = "gnu"))]

use std::process::Command;

/// Returns the output of a seed whose manifest names its durability. It must pass.
fn simulate(seed: u64, variant: u16) -> String {
    simulate_with(seed, &["--named", &format!("--variant={variant}")])
}

fn simulate_with(seed: u64, options: &[&str]) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tripod-simulator"));
    let output = command.args([&seed.to_string(), "1"]).args(options).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success() && text.ends_with("1 seeds, 0 violations\n"), "{text}");
    text
}

#[test]
fn seed_gives_the_same_trace_in_another_process() {
    let trace =
        |seed, variant| simulate(seed, variant).split_whitespace().nth(3).unwrap().to_owned();
    let first = trace(1, 0);
    assert_eq!(first, trace(1, 0));
    assert_ne!(first, trace(4, 0));
    assert_ne!(first, trace(1, 1));
}

/// Seeds that have found a fault, or that find it again when `planted.patch` puts it back.
macro_rules! regressions {
    ($($name:ident = $seed:literal,)*) => {$(
        #[test]
        fn $name() {
            simulate($seed, 0);
        }
    )*};
}

regressions! {
    members_catch_up_over_a_narrow_link = 3,
    member_accepts_a_leader_that_joined_while_it_was_down = 5,
    corrupt_log_is_recovered_from_peers = 6,
    diverged_member_stops = 9,
    status_reports_an_outdated_setting = 23,
    status_reports_a_promoted_learner = 31,
    promotion_tolerates_a_full_disk = 43,
    leader_with_a_slow_disk_hands_over = 105,
    leader_behind_a_slow_link_is_replaced = 108,
    promotion_avoids_a_member_with_a_slow_link = 522,
    leader_with_late_heartbeats_is_replaced = 834,
    writes_resume_once_a_diverged_member_is_replaced = 202_040,
    removed_learner_is_added_again = 300_021,
    discarded_location_is_published_again = 300_061,
    snapshot_replaces_entries_of_a_later_term = 302_203,
    member_with_a_very_slow_disk_reports_it = 302_484,
    decided_promotion_is_resumed = 303_269,
    failback_follows_an_abandoned_second_promotion = 420_030,
    copied_data_is_refused_despite_read_errors = 440_020,
    history_is_held_before_the_remote_site_is_published = 470_412,
    lease_is_not_renewed_during_its_revocation = 481_518,
    promotion_avoids_a_member_with_connection_resets = 481_661,
    leader_with_connection_resets_is_replaced = 482_243,
    stopping_member_does_not_spin = 531_043,
    new_leader_reports_no_false_lag = 540_013,
    rejected_forward_backs_off = 561_016,
    slow_disk_catches_up_with_small_segments = 561_044,
    watch_does_not_repeat_a_failed_read = 580_759,
    history_is_held_during_a_failback = 580_780,
    promotion_that_cannot_finish_is_abandoned = 610_730,
    promotion_prefers_an_applied_ack_set = 621_965,
    alarm_is_disarmed_after_the_last_replacement = 622_000,
    fenced_member_reads_its_data_again = 622_756,
    commit_index_of_a_lost_history_is_ignored = 622_940,
    cut_off_member_does_not_blame_its_disk = 623_184,
    store_is_not_repaired_from_a_replaced_history = 623_919,
    member_without_a_log_learns_of_its_removal = 624_388,
    outdated_snapshot_is_not_downloaded = 650_529,
    diverged_member_does_not_wait_for_the_remote_site = 662_085,
    first_ack_set_has_all_remote_members = 662_179,
    slow_disk_is_not_blamed_on_the_link = 663_183,
    wiped_member_is_added_despite_a_corrupt_alarm = 670_207,
    link_test_does_not_block_a_narrow_link = 940_266,
    leader_hands_over_to_a_member_that_has_recovered = 940_840,
    leader_with_a_slow_disk_and_a_slow_link_hands_over = 941_136,
    resets_cause_no_flood_of_retries = 1_100_023,
    crash_loop_is_not_blamed_on_the_network = 1_100_028,
    status_reports_a_link_that_fails_probes = 1_100_041,
    snapshot_installation_is_not_blamed_on_the_link = 1_210_046,
    leader_steps_down_for_a_vote_that_it_has_forgotten = 1_230_010,
    restart_does_not_depend_on_a_lagging_member = 2_000_038,
    wiped_majority_stops_and_says_so = 2_010_506,
    black_hole_is_reported_across_leader_changes = 2_020_026,
    member_that_has_just_stopped_is_not_blamed_on_the_network = 2_030_093,
    candidate_gives_up_for_a_vote_that_it_has_forgotten = 1_000_000_048,
    repair_keeps_committed_entries = 1_000_000_280,
    survivor_does_not_prevent_a_promotion = 1_000_010_369,
    new_member_takes_no_id_from_a_replaying_peer = 1_005_000_209,
    accepted_downtime_covers_a_member_that_has_caught_up = 1_005_001_022,
    end_of_a_switchover_does_not_strand_a_promotion = 1_005_001_037,
    replaying_peer_offers_no_id_of_the_past = 1_005_001_085,
    leader_stays_if_a_proxy_ends_all_connections = 1_010_002_018,
    leader_stays_if_all_links_are_saturated = 1_010_002_028,
    voters_of_a_center_with_resets_do_not_take_turns = 1_010_020_245,
    leader_avoids_a_narrow_link_to_the_remote_site = 1_010_050_009,
    site_writes_resume_after_a_burst_on_a_narrow_link = 1_011_000_061,
    new_leader_behind_a_narrow_link_commits = 1_400_121,
    corrupt_member_with_another_history_stops = 1_005_300_048,
    apply_does_not_take_an_election_for_a_failure = 1_005_400_023,
    leader_that_a_burst_cuts_off_hands_over = 1_700_852,
    member_joins_once_its_initial_cluster_is_corrected = 1_721_427,
    two_voters_do_not_split_the_vote = 1_721_587,
    new_voter_serves_only_once_it_counts = 1_721_681,
    sole_remote_member_repairs_itself = 1_012_000_002,
    member_of_three_centers_repairs_itself = 1_012_000_029,
    new_voter_with_an_early_log_admits_its_leader = 1_000_630_031,
    outdated_majority_is_reported_before_raft_runs = 1_000_610_101,
    site_writes_continue_while_one_of_two_remote_members_is_replaced = 1_005_490_016,
    apply_replaces_the_only_remote_member_after_a_cold_start = 1_005_490_121,
    log_is_purged_in_one_place = 1_772_028,
    neighbor_with_the_same_narrow_link_does_not_succeed_the_leader = 1_775_431,
    leader_hands_over_although_its_heartbeats_time_out = 1_840_041,
    interrupted_demotion_is_completed = 1_005_600_038,
    apply_waits_for_a_late_founder = 1_005_600_032,
    promotion_that_cannot_be_abandoned_is_forced = 1_900_839,
    promotion_beside_rejoining_members_is_forced = 1_920_055,
    apply_says_that_the_primary_site_waits = 1_005_620_049,
    snapshot_is_compared_before_a_blank_entry_of_a_reused_term = 1_950_019,
    apply_announces_that_writes_wait_before_they_fall_back = 1_005_640_354,
    successor_is_tested_like_a_leader_whose_link_has_just_broken = 1_010_590_044,
    switchover_waits_for_a_handover = 1_005_660_118,
    status_waits_for_a_handover = 1_011_580_394,
    status_reports_a_deleted_directory = 1_011_720_006,
    snapshot_on_a_slow_disk_is_not_a_failed_link = 1_011_720_065,
    member_that_becomes_the_leader_while_it_stops_hands_over = 1_005_830_034,
    new_member_waits_until_its_addition_is_committed = 1_005_690_188,
    apply_may_restart_a_member_that_lags = 1_005_780_057,
    lost_log_is_recovered_although_the_store_knows_no_peers = 1_005_770_287,
    lagging_remote_site_does_not_delay_the_link_test_of_the_quorum = 1_010_700_027,
    wiped_majority_without_a_manifest_founds_no_cluster = 1_014_000_000,
    primary_site_starts_after_an_interrupted_failback = 1_013_000_018,
    member_that_stops_slowly_after_a_disk_error_is_restarted = 218,
    one_failed_read_of_the_scrub_raises_no_alarm = 1_000_700_152,
    apply_finds_a_leader_that_no_installed_file_names = 1_005_510_045,
    outdated_and_diverged_voters_are_reported_as_a_lost_quorum = 1_800_941,
}

#[test]
fn apply_waits_for_a_member_that_is_cut_off() {
    simulate(1_005_000_013, 0);
}

#[test]
fn site_is_promoted_during_a_switchover() {
    simulate(1_005_000_032, 0);
}

#[test]
fn remote_site_takes_over_and_the_primary_stops_reading() {
    simulate_with(1_015_000_011, &[]);
}

#[test]
fn primary_site_wins_a_partition() {
    simulate_with(1_015_000_028, &[]);
}

#[test]
fn older_disk_of_the_tiebreaker_grants_no_takeover() {
    simulate_with(1_015_000_031, &[]);
}

#[test]
fn older_remote_disks_are_not_promoted() {
    simulate_with(1_015_000_012, &[]);
}

#[test]
fn writes_resume_after_the_command_to_go_on_alone() {
    simulate_with(1_015_000_041, &[]);
}

#[test]
fn command_to_go_on_alone_waits_for_a_new_leader() {
    simulate_with(1_015_001_114, &[]);
}

#[test]
fn member_restarts_while_one_of_three_sites_is_lost() {
    simulate_with(1_015_000_018, &[]);
}

#[test]
fn planted_bugs_still_apply() {
    let mut patch = Command::new("patch");
    // With fuzz, a hunk whose context has changed lands anywhere.
    patch.args(["--dry-run", "--fuzz=0", "--strip=1", "--input=tests/simulator/planted.patch"]);
    let output = patch.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../..")).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}

/// The delay builds up. In about a third of the timings, the followers hold no election by themselves.
#[test]
fn leader_whose_responses_are_all_late_steps_aside() {
    for variant in 1..=8 {
        simulate(108, variant);
    }
}

/// The leader is also cut off from one voter. In about half of the timings, too many of its requests to the
/// other one are lost.
#[test]
fn successor_is_tested_over_connections_that_keep_breaking() {
    for variant in 0..4 {
        simulate(1_010_680_208, variant);
    }
}

/// In about a fifth of the timings, the reports that `apply` collects show no leader.
#[test]
fn apply_restarts_no_member_during_a_handover() {
    for variant in 0..8 {
        simulate(1_005_740_021, variant);
    }
}
