//! Installs `examples/chart` on three real nodes, then scales, upgrades and disrupts it under
//! writes. The steps are in `tests/system/nodes/chart.py`.

use std::{path::Path, time::Duration};

use anyhow::Result;
use tripod_test_support::{
    binary::tool_path,
    process::{require_root, run_checks},
};

/// Timeout for all steps, which take about a minute on an idle machine.
const TIMEOUT: Duration = Duration::from_secs(840);

#[test]
fn no_acknowledged_write_is_lost() -> Result<()> {
    require_root()?;
    let options = [
        ("--tripod", env!("CARGO_BIN_EXE_tripod").into()),
        ("--kubectl", tool_path("kubectl/bin/kubectl")?),
        ("--helm", tool_path("helm/bin/helm")?),
        ("--weed", tool_path("seaweedfs/bin/weed")?),
    ];
    let arguments: Vec<&Path> =
        options.iter().flat_map(|(flag, value)| [Path::new(flag), value.as_path()]).collect();
    run_checks("tests/system/nodes/chart.py", &arguments, TIMEOUT)
}
