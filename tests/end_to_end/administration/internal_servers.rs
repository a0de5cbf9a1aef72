//! Tests that a node with the default settings requests only repository files from private addresses and from its own.

use std::net::TcpListener;
use std::process::Command;

use imirror_tests::netns::with_loopback_only;
use imirror_tests::node::Node;
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::run_command;

const PACKAGE: &[u8] = b"!<arch>\n";

fn start_server(address: &str) -> Origin {
    run_command(Command::new("ip").args(["address", "add", address, "dev", "lo"]));
    let server = Origin::start_on(TcpListener::bind((address, 8443)).unwrap());
    server.put("/pool/a_1_all.deb", Page::new(PACKAGE.to_vec()));
    server.put("/salaries", Page::new(PACKAGE.to_vec()));
    server
}

fn redirect_to(url: String) -> Page {
    Page::new(Vec::new()).with_misbehaviour(Misbehaviour::MovedTo(url))
}

#[test]
#[ignore = "needs root and iproute2"]
fn internal_server_gets_only_requests_for_repository_files_until_it_is_allowed() {
    with_loopback_only(|| {
        let [intranet, own, of_guest] = ["10.30.0.2", "192.0.2.5", "10.20.0.2"].map(start_server);
        let node = Node::start(&[], "");
        for (number, server) in [&intranet, &own].into_iter().enumerate() {
            // The download leaves an idle connection, which the other requests must not use.
            assert_eq!(node.get(&server.url("/pool/a_1_all.deb")).body, PACKAGE);
            let redirected = format!("/pool/b_{number}_all.deb");
            of_guest.put(&redirected, redirect_to(server.url("/salaries")));
            assert_ne!(node.get(&of_guest.url(&redirected)).body, PACKAGE);

            let address = server.address();
            for (method, target) in [
                ("GET", server.url("/salaries")),
                ("GET", format!("/{address}/backup.tar.gz")),
                ("DELETE", server.url("/pool/a_1_all.deb")),
                ("CONNECT", address.into()),
            ] {
                let response = node.request(method, &target, &node.address(), &[]);
                let text = String::from_utf8(response.body).unwrap();
                assert!(
                    response.status == 403 && text.contains(&format!("\"{address}\" to `[upstream] allow`")),
                    "{text}"
                );
            }
            assert_eq!(server.all_requests().len(), 1);
        }
        let status = run_command(&mut node.command(&["status"]));
        assert!(status.contains("refused a request for 10.30.0.2"), "{status}");

        for (path, content, status) in
            [("/users.db", &b"SQLite format 3\0"[..], 403), ("/lab.db", b"\x1f\x8b\x08", 200)]
        {
            intranet.put(path, Page::new(content.to_vec()));
            for headers in [&[][..], &["Cookie: a=b"]] {
                assert_eq!(node.get_with_headers(&intranet.url(path), headers).status, status, "{path} {headers:?}");
            }
        }

        intranet.put("/pool/c_1_all.deb", redirect_to(intranet.url("/storage/1")));
        intranet.put("/storage/1", Page::new(PACKAGE.to_vec()));
        assert_eq!(node.get(&intranet.url("/pool/c_1_all.deb")).body, PACKAGE);
        assert_eq!(Node::start(&[intranet.address()], "").get(&intranet.url("/salaries")).status, 200);
    });
}
