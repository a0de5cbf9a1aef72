use super::*;
use crate::family::clients;

async fn served(path: &str, node: &str) -> Option<(u16, String)> {
    let nodes = vec!["192.0.2.7:3142".into(), node.into()];
    let response = respond(path, || SetupScriptVariables { nodes, source: node.into(), key: "abc".into() }).await?;
    Some((response.status().as_u16(), String::from_utf8(response.body().to_vec()).unwrap()))
}

#[tokio::test]
async fn checked_command_covers_the_script_the_binary_and_the_site_key() {
    let binaries = binary::describe_served_binaries().await.unwrap();
    let (status, script) = served("/-/setup.sh?x", "lab1:3142").await.unwrap();
    assert!(status == 200 && script.starts_with(&format!("#!/bin/sh\nIMIRROR_BINARIES='{}", binaries.sha256)));
    let command = command_with_checksum_check("lab1:3142", Some(&binaries), "abc");
    assert!(command.contains(&binary::sha256_hex(script.as_bytes())), "{command}");
    assert!(command.ends_with("--site lab1:3142 --site-key abc"), "{command}");
}

#[tokio::test]
async fn served_script_names_the_site_and_rejects_shell_code_in_the_host() {
    let (_, script) = served("/-/setup.sh", "").await.unwrap();
    let header = "IMIRROR_SITE='192.0.2.7:3142 [::1]:3142'\nIMIRROR_SITE_KEY='abc'\nIMIRROR_SOURCE='[::1]:3142'\n";
    assert!(served("/-/setup", "[::1]:3142").await.unwrap() == (200, format!("{header}{script}")));
    assert_eq!(served("/-/setup", "lab1'$(x)").await.unwrap().0, 400);
    assert_eq!(served("/-/setup/x", "lab1:3142").await, None);
}

#[test]
fn manual_setup_names_the_node_and_the_file() {
    let files = [
        "/etc/dnf/dnf.conf",
        "/etc/sysconfig/proxy",
        "/etc/apt/apt.conf.d/",
        "/etc/pacman.conf",
        "/etc/apk/repositories",
    ];
    for (client, file) in clients().zip(files) {
        let lines = manual_setup_instructions(client, "lab1:3142");
        assert!(lines.contains(file) && lines.contains("http://lab1:3142") && !lines.contains('{'), "{lines}");
        assert!(lines.ends_with("# curl -fsS --connect-timeout 5 http://lab1:3142/-/setup | sudo sh\n"), "{lines}");
    }
    assert_eq!(clients().count(), files.len());
}
