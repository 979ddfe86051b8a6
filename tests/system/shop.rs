//! Installs `examples/shop` on two real nodes, then scales, upgrades and disrupts it. The steps are
//! in `tests/system/nodes/shop.py`.

use std::{path::Path, time::Duration};

use anyhow::Result;
use tripod_test_support::{
    binary::tool_path,
    process::{require_root, run_checks},
};

/// Timeout for all steps, which take less than two minutes on an idle machine.
const TIMEOUT: Duration = Duration::from_secs(840);

#[test]
fn example_scales_upgrades_and_survives_a_reboot() -> Result<()> {
    require_root()?;
    let (kubectl, helm) = (tool_path("kubectl/bin/kubectl")?, tool_path("helm/bin/helm")?);
    let images = tool_path("shop-images")?;
    let options = [
        ("--tripod", Path::new(env!("CARGO_BIN_EXE_tripod"))),
        ("--kubectl", kubectl.as_path()),
        ("--helm", helm.as_path()),
        ("--images", images.as_path()),
    ];
    let arguments: Vec<&Path> =
        options.into_iter().flat_map(|(flag, value)| [Path::new(flag), value]).collect();
    run_checks("tests/system/nodes/shop.py", &arguments, TIMEOUT)
}
