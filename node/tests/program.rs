//! This test runs the `imirror` binary, which makes cargo build the binary together with the tests. The end-to-end
//! tests then use that build.

use std::process::Command;

#[test]
fn version_flag_prints_the_package_version() {
    let output = Command::new(env!("CARGO_BIN_EXE_imirror")).arg("--version").output();
    let output = output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
    assert_eq!(output.ok().as_deref(), Some(concat!("imirror ", env!("CARGO_PKG_VERSION"), "\n")));
}
