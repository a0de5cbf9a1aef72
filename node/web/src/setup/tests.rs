use imirror_content::family::package_managers;

use super::*;

fn example_key() -> SiteKey {
    format!("imk_{}", "A".repeat(43)).parse().unwrap()
}

/// Requests the script that has the address `node` filled in, or the script without variables for `None`.
async fn request_setup_script(node: Option<&str>) -> (u16, String) {
    let variables = |node: &str| SetupScriptVariables {
        nodes: vec!["192.0.2.7:3142".into(), node.into()],
        source: node.into(),
        other_ports: Vec::new(),
        key: "abc".into(),
    };
    let response = serve_setup_script(node.map(variables)).await;
    (response.status().as_u16(), String::from_utf8(response.body().to_vec()).unwrap())
}

#[tokio::test]
async fn command_with_checksum_check_verifies_the_script_the_binary_and_the_site_key() {
    let binaries = binary::describe_served_binaries().await.unwrap();
    let (status, script) = request_setup_script(None).await;
    assert!(status == 200 && script.contains(&format!("\nIMIRROR_BINARIES='{}", binaries.sha256)));
    let command = command_with_checksum_check("lab1:3142", Some(&binaries), example_key());
    assert!(command.contains(&sha256_hex(&script)), "{command}");
    assert!(command.ends_with(&format!("--site lab1:3142 --site-key {}", example_key())), "{command}");
}

#[tokio::test]
async fn script_contains_the_node_addresses_and_shell_code_in_the_host_header_is_rejected() {
    let (_, script) = request_setup_script(None).await;
    let header = "IMIRROR_SITE='192.0.2.7:3142 [::1]:3142'\nIMIRROR_SITE_KEY='abc'\nIMIRROR_SOURCE='[::1]:3142'\n";
    assert!(request_setup_script(Some("[::1]:3142")).await == (200, format!("{header}{script}")));
    assert_eq!(request_setup_script(Some("lab1'$(x)")).await.0, 400);
}

#[test]
fn manual_instructions_contain_the_node_address_and_the_configuration_file() {
    let files = [
        "/etc/dnf/dnf.conf",
        "/etc/sysconfig/proxy",
        "/etc/apt/apt.conf.d/",
        "/etc/pacman.conf",
        "/etc/apk/repositories",
    ];
    for (client, file) in package_managers().zip(files) {
        let lines = manual_setup_instructions(client, "lab1:3142");
        assert!(lines.contains(file) && lines.contains("http://lab1:3142") && !lines.contains('{'), "{lines}");
        assert!(lines.ends_with("# `sudo imirror site show` on a node prints it.\n"), "{lines}");
    }
    assert_eq!(package_managers().count(), files.len());
}

#[test]
fn setup_commands_quote_an_ipv6_address() {
    assert!(setup_command("[2001:db8::1]:3142", example_key()).contains(" 'https://[2001:db8::1]:3142/-/setup' "));
    let checked = command_with_checksum_check("[2001:db8::1]:3142", None, example_key());
    assert!(checked.contains(" 'http://[2001:db8::1]:3142/-/setup.sh' "), "{checked}");
    assert!(checked.contains(" --site '[2001:db8::1]:3142' "), "{checked}");
}
