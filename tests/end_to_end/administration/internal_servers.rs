//! Tests that a node with the default settings requests only repository files from private addresses and from its own.

use std::net::TcpListener;
use std::process::Command;

use imirror_tests::netns::with_loopback_only;
use imirror_tests::node::{Node, reserve_loopback_port};
use imirror_tests::origin::{Misbehaviour, Origin, Page};
use imirror_tests::{gzip, run_command, sha256_hex};

const PACKAGE: &[u8] = b"!<arch>\n";

fn start_server(address: &str) -> Origin {
    run_command(Command::new("ip").args(["address", "add", address, "dev", "lo"]));
    let server = Origin::start_on(TcpListener::bind((address, 8443)).unwrap());
    server.put("/pool/a_1_all.deb", Page::new(PACKAGE.to_vec()));
    server.put("/salaries", Page::new(PACKAGE.to_vec()));
    server
}

fn with_gzip_coding(content: &[u8]) -> Page {
    Page::new(gzip(content)).with_header("Content-Encoding: gzip")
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

#[test]
#[ignore = "needs root and iproute2"]
fn internal_web_page_is_withheld_even_under_the_name_of_a_package() {
    with_loopback_only(|| {
        let wiki = start_server("10.30.0.2");
        let node = Node::start(&[], "");
        let labelled = |body: &[u8]| Page::new(body.to_vec()).with_header("Content-Type: text/html");
        wiki.put("/", labelled(b"<!DOCTYPE html><p>For staff only"));
        wiki.put("/a.rpm", redirect_to(wiki.url("/")));
        wiki.put("/wiki/Release", wiki.page("/"));
        wiki.put("/b.rpm", wiki.page("/").with_status(404));
        for (path, status) in [("/a.rpm", 403), ("/wiki/Release", 403), ("/b.rpm", 404)] {
            for headers in [&[][..], &["Range: bytes=5-", "Cookie: a=b"]] {
                let response = node.get_with_headers(&wiki.url(path), headers);
                assert!(!String::from_utf8_lossy(&response.body).contains("staff"), "{path} {headers:?}");
                assert!(!headers.is_empty() || response.status == status, "{path}: {}", response.status);
            }
        }
        wiki.put("/pool/b_1_all.deb", labelled(PACKAGE));
        assert_eq!(node.get(&wiki.url("/pool/b_1_all.deb")).body, PACKAGE);
    });
}

#[test]
#[ignore = "needs root and iproute2"]
fn application_that_ignores_the_end_of_a_path_reveals_no_content() {
    with_loopback_only(|| {
        // The range that begins at byte 12 looks like an index.
        const REPORT: &[u8] = b"name,salary\nPackage: staff,1\n";
        let application = start_server("10.30.0.2");
        let report_in = |directory: &str| match directory {
            "gzip" => with_gzip_coding(REPORT),
            "brotli" => Page::new(b"\x0b\x02\x80staff\x03".to_vec()).with_header("Content-Encoding: br"),
            "mislabelled" => Page::new(REPORT.to_vec()).with_header("Content-Encoding: gzip"),
            "redirect" => Page::new(REPORT.to_vec()).with_status(302).with_header("Location: /login"),
            _ => Page::new(REPORT.to_vec()),
        };
        application.set_handler(move |request| {
            report_in(request.path.split('/').nth(1).unwrap()).with_header("Content-Type: text/csv")
        });
        let node = Node::start(&[], "");
        let by_hash = format!("by-hash/SHA256/{}", sha256_hex(b"other"));
        for name in ["a.rpm", "InRelease", "Packages.gz", "repodata/repomd.xml", "simple/a/", "EFI/BOOT/a", &by_hash] {
            for directory in ["plain", "gzip", "brotli", "mislabelled", "redirect"] {
                let url = application.url(&format!("/{directory}/{name}"));
                for headers in [&[][..], &["Cookie: a=b"], &["Cookie: a=b", "Range: bytes=12-"]] {
                    let response = node.get_with_headers(&url, headers);
                    let text = String::from_utf8_lossy(&response.body);
                    assert!(response.status >= 300 && !text.contains("staff"), "{url} {headers:?}: {text}");
                }
            }
        }
    });
}

#[test]
#[ignore = "needs root and iproute2"]
fn ranges_codings_and_digests_of_an_internal_repository_need_no_setting() {
    with_loopback_only(|| {
        let mirror = start_server("10.30.0.2");
        let node = Node::start(&[], "");
        let index = [&b"\0ZCK1"[..], &[b'a'; 20_000]].concat();
        mirror.put("/repodata/primary.xml.zck", Page::new(index.clone()).with_header("Content-Type: text/plain"));
        for (range, expected) in [("0-0", &index[..1]), ("0-99", &index[..100]), ("15000-", &index[15_000..])] {
            let range = format!("Range: bytes={range}");
            for headers in [&[&*range, "Cookie: a=b"][..], &[&range]] {
                let response = node.get_with_headers(&mirror.url("/repodata/primary.xml.zck"), headers);
                assert!(response.status == 206 && response.body == expected, "{headers:?}: {}", response.status);
            }
        }

        let tests_of_start = || {
            let mut requests = mirror.all_requests();
            requests.retain(|request| request.headers.get("range").is_some_and(|range| range == "bytes=0-4095"));
            requests.len()
        };
        let before = tests_of_start();
        let headers = ["Range: bytes=9000-", "Cookie: a=b"];
        assert_eq!(node.get_with_headers(&mirror.url("/repodata/primary.xml.zck"), &headers).status, 206);
        assert_eq!(tests_of_start(), before);

        mirror.put(
            "/pool/a_1_all.deb",
            Page::new(b"exit".to_vec()).with_header("Content-Type: application/octet-stream"),
        );
        assert_eq!(node.get(&mirror.url("/pool/a_1_all.deb")).body, b"exit");

        let configuration = br#"{"any":"text"}"#;
        let digest = sha256_hex(configuration);
        let stored = format!("/storage/{digest}/data");
        mirror.put(&stored, Page::new(configuration.to_vec()).with_header("Content-Type: application/json"));
        for (path, page) in [
            ("/noarch/repodata.json", with_gzip_coding(br#"{"info":{"subdir":"noarch"}}"#)),
            ("/simple/a/", with_gzip_coding(b"<html><a href='a-1.tar.gz'>").with_header("Content-Type: text/html")),
            ("/simple/b/", Page::new(b"<html><a href='b-1.tar.gz'>".to_vec()).with_header("Content-Type: text/html")),
            ("/flat/Packages.gz", with_gzip_coding(b"Package: a\n")),
            ("/flat/Packages", Page::new(Vec::new())),
            (&format!("/v2/a/blobs/sha256:{digest}"), redirect_to(mirror.url(&stored))),
        ] {
            mirror.put(path, page);
            assert_eq!(node.get(&mirror.url(path)).status, 200, "{path}");
        }
    });
}

#[test]
#[ignore = "needs root and iproute2"]
fn internal_host_is_recognised_by_any_of_its_addresses_and_behind_a_parent_proxy() {
    with_loopback_only(|| {
        let parent = Origin::start();
        parent.set_handler(|_| Page::new(PACKAGE.to_vec()));
        let hosts = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&hosts, "203.0.113.2 wiki.example.org\n10.30.0.2 wiki.example.org\n").unwrap();
        for config in [String::new(), format!("proxy = '{}'", parent.address())] {
            let mut node = Node::new(reserve_loopback_port(), &[], &config).with_hosts_file(hosts.path());
            node.run();
            for (method, target) in [("GET", "http://wiki.example.org/salaries"), ("CONNECT", "wiki.example.org:443")] {
                let response = node.request(method, target, &node.address(), &[]);
                let text = String::from_utf8(response.body).unwrap();
                assert!(response.status == 403 && text.contains("\"10.30.0.2:"), "{config} {target}: {text}");
            }
        }
        assert!(parent.all_requests().is_empty());
    });
}
