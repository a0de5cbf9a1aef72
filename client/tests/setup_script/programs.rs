//! Tests the programs that the setup script installs, without a package manager.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use imirror_client::scripts::{INSTALLABLE_SCRIPTS, setup_script};

use crate::{SHELLS, start_fake_node};

const CLIENT_DIRECTORY: &str = env!("CARGO_MANIFEST_DIR");
const COMMON_SHELL_PREFIX_NAMES: [&str; 2] = ["environment.sh", "client.sh"];

pub(crate) fn installable_script_text(name: &str) -> &'static str {
    INSTALLABLE_SCRIPTS.iter().find(|(known, _)| *known == name).unwrap().1
}

/// Runs the script `text` with `interpreter`, and returns its standard output followed by its standard error.
fn run_with_interpreter(interpreter: &[&str], text: &str, input: Stdio) -> String {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, text).unwrap();
    let mut command = Command::new(interpreter[0]);
    command.args(&interpreter[1..]).arg(file.path()).env_clear().env("PATH", "/usr/bin:/bin");
    let output = command.stdin(input).output().unwrap();
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

/// Returns the apt transport with `code` in place of its call of `main`, and without DNS queries.
fn apt_transport_with_main(code: &str) -> String {
    let without_dns = "{ no warnings 'redefine'; *look_up_host = sub { q{} } }\n";
    [installable_script_text("apt.pl").strip_suffix("main();\n").unwrap(), without_dns, code].concat()
}

/// Returns the text of each file in `client/scripts`, keyed by its path under that directory.
fn read_script_sources() -> BTreeMap<String, String> {
    let root = Path::new(CLIENT_DIRECTORY).join("scripts");
    let entries = |directory: &Path| fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let files = entries(&root).flat_map(|directory| entries(&directory)).filter(|path| path.is_file());
    files
        .map(|path| (path.strip_prefix(&root).unwrap().display().to_string(), fs::read_to_string(&path).unwrap()))
        .collect()
}

/// The shell hooks and the apt transport must classify the URLs in `private_urls.txt` alike. In that file, `query`
/// marks a URL that shows no secret but may contain one, and `list` marks a URL that can be sent to a node only as the
/// URL of a mirror list.
#[test]
#[ignore = "needs dash and busybox"]
fn shell_and_perl_detect_secrets_in_urls_as_the_fixture_specifies() {
    let shell_code = r#"
        while read -r kind url; do
          if is_private "$url" list; then found=private; elif is_private "$url"; then found=list; else found=public; fi
          [ "$kind" != query ] || kind=private
          [ "$kind" = "$found" ] || echo "$found: $url"
        done"#;
    let perl_code = r#"
        while (<STDIN>) {
          my ($kind, $url) = /(\S+) (.*)/;
          print "$kind: $url\n" if is_private($url) xor $kind ne 'public';
        }"#;
    let open_fixture =
        || fs::File::open(format!("{CLIENT_DIRECTORY}/../tests/fixtures/private_urls.txt")).unwrap().into();
    for shell in SHELLS {
        assert_eq!(
            run_with_interpreter(shell, &[installable_script_text("client.sh"), shell_code].concat(), open_fixture()),
            "",
            "{shell:?}"
        );
    }
    assert_eq!(run_with_interpreter(&["perl"], &apt_transport_with_main(perl_code), open_fixture()), "");
}

#[test]
#[ignore = "needs dash and busybox"]
fn shell_and_perl_exclude_whole_hosts_and_path_components_in_any_case() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("exclusions"), "a.example.org\nB.example.org/debian\n").unwrap();
    let urls = "http://a.example.org/x http://A.Example.org:81/x http://a.example.org.uk/x \
                http://b.example.org/debian/x http://b.example.org/debian-security/x";
    let here = directory.path().display();
    let shared = installable_script_text("client.sh");
    let code = format!("{shared}HERE={here}; for url in {urls}; do is_cacheable $url yes; printf $?; done");
    for shell in SHELLS {
        assert_eq!(run_with_interpreter(shell, &code, Stdio::null()), "11010", "{shell:?}");
    }
    let code = format!(
        "($node, $node_name, $node_transport, $configuration) = ('node:1', 'lab1:1', 1, '');
         @exclusions = split ' ', read_file('{here}/exclusions');
         print defined((route_request($_, ''))[0]) ? 0 : 1 for qw({urls});"
    );
    assert_eq!(run_with_interpreter(&["perl"], &apt_transport_with_main(&code), Stdio::null()), "11010");
}

#[test]
#[ignore = "needs dash and busybox"]
fn shell_and_perl_query_the_node_once_and_only_about_hosts_with_an_entry() {
    let entries = "# Comment a.example.org\n192.0.2.1 b.example.org.uk xa.example.org # a.example.org\n\
                   \t192.0.2.2\tb B.example.org\r\n192.0.2.3 c.example.org\n2001:db8::2 b.example.org#comment";
    let urls = "http://a.example.org/x http://b.Example.org:81/x http://c.example.org/x http://c.example.org/y";
    let expected = "0011/-/resolves/b.example.org?192.0.2.2,2001:db8::2 /-/resolves/c.example.org?192.0.2.3 ";
    let file = tempfile::NamedTempFile::new().unwrap();
    let shell_code = format!(
        "{}HOSTS_FILE={} node=node:1; node_confirms() {{ printf '%s ' \"$1\" >&2; [ \"$1\" = \"${{1%.3}}\" ]; }}
         print_addresses_to_compare() {{ echo \"$1 \"; }}
         for url in {urls}; do node_can_stand_in $url; printf $?; done",
        installable_script_text("client.sh"),
        file.path().display()
    );
    let perl_code = apt_transport_with_main(&format!(
        "($node, $node_name, $node_transport, $configuration, $HOSTS_FILE) = ('node:1', 'lab1:1', 1, '', '{}');
         no warnings 'redefine';
         *run_probe = sub {{ $_[0]->() }};
         *response_matches = sub {{ print STDERR \"$_[1] \"; $_[1] !~ /[.]3$/ }};
         print defined((route_request($_, ''))[0]) ? 0 : 1 for qw({urls});",
        file.path().display()
    ));
    for block_list in [String::new(), "0.0.0.0 ads.example.org\n".repeat(200)] {
        fs::write(&file, block_list + entries).unwrap();
        for shell in SHELLS {
            assert_eq!(run_with_interpreter(shell, &shell_code, Stdio::null()), expected, "{shell:?}");
        }
        assert_eq!(run_with_interpreter(&["perl"], &perl_code, Stdio::null()), expected);
    }
}

#[test]
#[ignore = "needs dash and busybox"]
fn hooks_compare_public_addresses_only_with_private_ones() {
    let directory = tempfile::tempdir().unwrap();
    let getent = directory.path().join("getent");
    let responses = "case $2 in
          public.* | split.*) echo 203.0.113.1 STREAM ;;
          mixed.*) printf '%s STREAM\\n' 203.0.113.1 10.0.0.1 10.0.0.1 fd00::1 ;;
          *) exit 2 ;;
        esac";
    fs::write(&getent, format!("#!/bin/sh\n{responses}")).unwrap();
    fs::set_permissions(&getent, fs::Permissions::from_mode(0o755)).unwrap();
    let code = format!(
        "{}PATH={}:$PATH HOSTS_FILE=/dev/null RUN=/nonexistent/run node=node:1; exec 3>&2
         node_confirms() {{ printf '%s ' \"$1\" >&3; [ \"$1\" = '/-/resolves/split.example.org?private' ]; }}
         for name in public split mixed unknown; do node_can_stand_in http://$name.example.org; printf $?; done",
        installable_script_text("client.sh"),
        directory.path().display()
    );
    for shell in SHELLS {
        let output = run_with_interpreter(shell, &code, Stdio::null());
        let expected = "0110/-/resolves/public.example.org?private /-/resolves/split.example.org?private \
                        /-/resolves/split.example.org?203.0.113.1 /-/resolves/mixed.example.org?10.0.0.1,fd00::1 ";
        assert_eq!(output, expected, "{shell:?}");
    }
}

#[test]
#[ignore = "needs dash and busybox"]
fn first_mirror_is_tried_on_the_node_even_if_lookups_have_used_up_the_time() {
    let code = format!(
        "{}HERE=/nonexistent node=node:1 has_chosen_node=yes is_signed=yes SEARCH_TIMEOUT=0
         look_up_hosts() {{ :; }}
         node_serves() {{ :; }}
         find_working_entry file http://a.example.org; printf %s $working_kind",
        installable_script_text("client.sh")
    );
    for shell in SHELLS {
        assert_eq!(run_with_interpreter(shell, &code, Stdio::null()), "live", "{shell:?}");
    }
}

#[test]
fn apt_probes_a_mirror_without_a_limit_for_its_lookup_unless_that_has_timed_out() {
    let code = r"
        no warnings 'redefine';
        $PROBE_TIMEOUT = 1;
        *connect_to = sub { sleep 2 };
        $is_lookup_silent{'silent.example.org'} = 1;
        print map { can_reach_upstream(qq{http://$_.example.org/file}) ? 1 : 0 } qw(slow silent);";
    assert_eq!(run_with_interpreter(&["perl"], &apt_transport_with_main(code), Stdio::null()), "10");
}

/// apt retries a failed request, and would otherwise wait for the node's timeout each time.
#[test]
fn apt_does_not_send_a_request_to_the_node_again_after_both_have_timed_out() {
    let code = r#"
        ($node, $node_name, $apt, $node_transport, $upstream_transport) = ('node:1', 'lab1:1', {}, {}, {});
        $configuration = '';
        $is_server_reachable{'example.org:80'} = 0;
        my $request = "600 URI Acquire\nURI: http://example.org/InRelease\n";
        handle_apt_message($request);
        handle_node_message("400 URI Failure\nURI: http://node:1/example.org/InRelease\nFailReason: HttpError504\n");
        handle_upstream_message("400 URI Failure\nURI: http://example.org/InRelease\nFailReason: Timeout\n");
        handle_apt_message($request);
        print join(' ', map { scalar(() = $_->{output} =~ /^600/gm) } $node_transport, $upstream_transport), ' ';
        print field($apt->{output}, 'FailReason');"#;
    assert_eq!(run_with_interpreter(&["perl"], &apt_transport_with_main(code), Stdio::null()), "1 2 Timeout");
}

/// Perl code that stands in for apt, both transports and a node that has old copies. `step` ends a pass of the main loop.
/// It prints and clears the URL and the status of each queued message, with the node's random run IDs as `RUN`.
const APT_PEERS_PERL: &str = r#"
    ($node, $node_name, $configuration) = ('node:1', 'lab1:1', '');
    ($apt, $node_transport, $upstream_transport) = map { new_peer() } 1 .. 3;
    $setting{'dir::bin::methods::http'} = "$HERE/apt/http";
    $is_server_reachable{"$_.example.org:80"} = 1 for qw(a b);
    $apt_version = 'apt 2.6.1';
    { no warnings 'redefine'; *is_missing_on_node = sub { 0 } }
    sub step {
      resume_postponed_requests();
      my %peers = (apt => $apt, node => $node_transport, upstream => $upstream_transport);
      for my $name (sort keys %peers) {
        my $output = $peers{$name}{output} =~ s/\b[0-9a-f]{16}\b/RUN/gr =~ s/(?:also|last)\K-\w+//gr;
        print "$name $1 $2\n" while $output =~ /^(\d+).*\nURI: (.*)/gm;
        $peers{$name}{output} = '';
      }
    }
    sub from_node { handle_node_message("$_[0]\nURI: " . (keys %pending)[0] . "\nFailReason: HttpError403\n"); step() }
    sub translated {
      my $list = "New-URI: http://a.example.org/$_[0]\nAlternate-URIs: http://b.example.org/$_[0]\n";
      return translate_mirrors("103 Redirect\n$list") =~ /(http:.*)/g;
    }
"#;

#[test]
fn apt_asks_its_mirror_in_an_offline_site_only_if_the_node_has_no_copy() {
    let code = r#"
        no warnings 'redefine';
        *is_site_offline = sub { 1 };
        *is_missing_on_node = sub { $_[0] !~ /a[.]example/ };
        for my $host (qw(a b)) {
          handle_apt_message("600 URI Acquire\nURI: http://$host.example.org/Release\nIndex-File: true\n");
          from_node('103');
          %pending = ();
        }
        handle_upstream_message("201 URI Done\nURI: http://b.example.org/Release\n");
        for my $host (qw(a b)) {
          handle_apt_message("600 URI Acquire\nURI: http://$host.example.org/Release.gpg\n");
          from_node('103');
          %pending = ();
        }"#;
    let expected = ["Release", "Release.gpg"].map(|file| format!("upstream 600 http://b.example.org/{file}"));
    for setting in ["", "$setting{'apt::update::error-mode'} = 'any';"] {
        let script = apt_transport_with_main(&[APT_PEERS_PERL, setting, code].concat());
        let output = run_with_interpreter(&["perl"], &script, Stdio::null());
        let upstream: Vec<_> = output.lines().filter(|line| line.starts_with("upstream")).collect();
        assert_eq!(upstream, expected, "{output}");
    }
}

#[test]
fn apt_gets_an_old_copy_only_after_the_last_mirror_of_its_list() {
    let code = r#"
        $apt_version = 'apt 2.6.1';
        for my $url (translated('Release')) {
          handle_apt_message("600 URI Acquire\nURI: $url\nIndex-File: true\nTarget-Repo-URI: mirror+file:/list/\n");
          step();
          from_node('103');
          handle_upstream_message("400 URI Failure\nURI: " . $url =~ s/imirror.*@//r . "\nFailReason: Timeout\n");
          step();
        }
        from_node('201');"#;
    let expected = "node 600 http://node:1/-/live/run-RUN/a.example.org/Release
upstream 600 http://a.example.org/Release
apt 400 http://a.example.org/Release
node 600 http://node:1/-/live/run-RUN/b.example.org/Release
upstream 600 http://b.example.org/Release
node 600 http://node:1/-/kept/RUN/a.example.org/-or-/b.example.org/-file-/Release
apt 104 http://imirror-last@b.example.org/Release
apt 201 http://imirror-last@b.example.org/Release
";
    let script = apt_transport_with_main(&[APT_PEERS_PERL, code].concat());
    assert_eq!(run_with_interpreter(&["perl"], &script, Stdio::null()), expected);
}

/// Each number in the output is the seconds for which one error was held back. The clock is simulated.
#[test]
fn apt_gets_transient_errors_after_its_usual_delays_unless_the_administrator_has_set_them() {
    let code = r#"
        no warnings 'redefine';
        my $now = 100;
        *uptime = sub { $now };
        undef $node_transport;
        sub attempt {
          my ($name, $status, $reason) = @_;
          my ($start, $uri) = ($now, "URI: http://a.example.org/$name");
          handle_apt_message("600 URI Acquire\n$uri\n");
          handle_upstream_message("$status\n$uri\nFailReason: $reason\n");
          resume_postponed_requests();
          ++$now, resume_postponed_requests() while !length $apt->{output};
          $apt->{output} = '';
          return $now - $start;
        }
        sub fail { print join(' ', map { attempt($_, 400, 'Timeout') } @_), "\n" }
        $setting{'acquire::retries::delay'} = 'without';
        fail(qw(a a a a));
        fail(qw(same-outage same-outage));
        attempt('works', 201, '');
        fail(qw(b c b c));
        print attempt('missing', 400, 'HttpError404'), "\n";
        for my $value (qw(false true)) {
          $setting{'acquire::retries::delay'} = $value;
          attempt('works', 201, '');
          fail($value);
        }"#;
    let script = apt_transport_with_main(&[APT_PEERS_PERL, code].concat());
    assert_eq!(run_with_interpreter(&["perl"], &script, Stdio::null()), "1 2 4 0\n0 0\n1 0 2 0\n0\n0\n0\n");
}

#[test]
fn apt_list_that_ends_with_a_login_or_a_directory_still_leads_to_the_old_copy() {
    for last in ["http://me@b.example.org/Release", "file:/mirror/Release"] {
        let code = format!(
            r#"my $list = join "\n", '103', 'New-URI: http://a.example.org/Release', 'Alternate-URIs: {last}', '';
            print join ' ', map {{ s/last-\w+/last/r }} translate_mirrors($list) =~ /(\S+Release)/g;"#
        );
        let script = apt_transport_with_main(&[APT_PEERS_PERL, &code].concat());
        let expected = format!("http://a.example.org/Release {last} http://imirror-last@a.example.org/Release");
        assert_eq!(run_with_interpreter(&["perl"], &script, Stdio::null()), expected);
    }
}

/// apt must not return to an earlier mirror, so its list keeps its length, and its only errors are the mirrors' own.
#[test]
fn apt_seeks_a_package_on_the_node_under_all_mirrors_before_it_uses_one_directly() {
    let code = r#"
        for my $url (translated('a.deb')) {
          handle_apt_message("600 URI Acquire\nURI: $url\nExpected-SHA256: 00\n");
          step();
          from_node('400') while %pending;
          handle_upstream_message("400 URI Failure\nURI: " . $url =~ s/imirror.*@//r . "\nFailReason: HttpError404\n");
          step();
        }"#;
    let expected = "node 600 http://node:1/a.example.org/a.deb
node 600 http://node:1/b.example.org/a.deb
upstream 600 http://a.example.org/a.deb
apt 400 http://imirror-also@a.example.org/a.deb
node 600 http://node:1/b.example.org/a.deb
upstream 600 http://b.example.org/a.deb
apt 400 http://b.example.org/a.deb
";
    let script = apt_transport_with_main(&[APT_PEERS_PERL, code].concat());
    assert_eq!(run_with_interpreter(&["perl"], &script, Stdio::null()), expected);
}

#[test]
fn apt_tries_a_mirror_last_once_the_node_has_timed_out_for_it() {
    let code = r#"
        no warnings 'redefine';
        *stop_transport = sub { print "stop\n" };
        *start_transport = sub { +{output => '', input => "100 Capabilities\n\n"} };
        $first_uri = 'http://a.example.org/1.deb';
        sub request { handle_apt_message("600 URI Acquire\nURI: " . (translated(@_))[0] . "\nExpected-SHA256: 00\n") }
        sub fail { handle_node_message("400 URI Failure\nURI: http://node:1/$_[0]\nFailReason: HttpError$_[1]\n") }
        request($_) for qw(1.deb 2.deb);
        step();
        fail('a.example.org/1.deb', 504);
        request('3.deb');
        fail('b.example.org/3.deb', 404);
        step();"#;
    let expected = "node 600 http://node:1/a.example.org/1.deb
node 600 http://node:1/a.example.org/2.deb
stop
node 600 http://node:1/b.example.org/2.deb
node 600 http://node:1/b.example.org/1.deb
node 600 http://node:1/b.example.org/3.deb
node 600 http://node:1/a.example.org/3.deb
";
    let script = apt_transport_with_main(&[APT_PEERS_PERL, code].concat());
    assert_eq!(run_with_interpreter(&["perl"], &script, Stdio::null()), expected);
}

#[test]
fn apt_skips_a_later_mirror_once_the_node_has_timed_out_for_it() {
    let code = r#"
        $is_silent_server{'http://b.example.org'} = 1;
        handle_apt_message("600 URI Acquire\nURI: " . (translated('a.deb'))[0] . "\nExpected-SHA256: 00\n");
        step();
        from_node('400');"#;
    let script = apt_transport_with_main(&[APT_PEERS_PERL, code].concat());
    let expected = "node 600 http://node:1/a.example.org/a.deb\nupstream 600 http://a.example.org/a.deb\n";
    assert_eq!(run_with_interpreter(&["perl"], &script, Stdio::null()), expected);
}

#[test]
fn apt_resumes_no_partial_file_from_another_mirror() {
    let code = r#"
        no warnings 'redefine';
        *step = sub { };
        my $file = 'FILE';
        handle_apt_message("600 URI Acquire\nURI: " . (translated('a.deb'))[0] . "\nFilename: $file\nExpected-SHA256: 00\n");
        for my $mirror (qw(own other)) {
          from_node($_) for '200', '400';
          print -e $file ? 'kept ' : 'deleted';
        }"#;
    let file = tempfile::NamedTempFile::new().unwrap();
    let code = code.replace("FILE", file.path().to_str().unwrap());
    let script = apt_transport_with_main(&[APT_PEERS_PERL, &code].concat());
    assert_eq!(run_with_interpreter(&["perl"], &script, Stdio::null()), "kept deleted");
}

#[test]
fn apt_gets_a_response_for_each_mark_of_a_url_and_other_transports_get_no_mark() {
    let code = r#"
        handle_apt_message("600 URI Acquire\nURI: http://${_}a.example.org/a.deb\n") for 'imirror-also-00@', '';
        from_node('201') while %pending;
        $setting{'dir::bin::methods::http'} = '/usr/lib/apt/methods/other';
        print "@{[translated('a.deb'), translated('Release')]}" =~ /@/ ? 'marked' : 'unmarked';"#;
    let output =
        run_with_interpreter(&["perl"], &apt_transport_with_main(&[APT_PEERS_PERL, code].concat()), Stdio::null());
    assert!(output.matches("apt 201").count() == 2 && output.ends_with("unmarked"), "{output}");
}

#[test]
fn unsigned_apt_source_does_not_keep_a_signed_mirror_list_from_the_node() {
    let sources = tempfile::NamedTempFile::new().unwrap();
    fs::write(&sources, "deb mirror+file:///signed s main\ndeb [trusted=yes] mirror+file:/signed2 s main\n").unwrap();
    let code = format!(
        r#"($node, $node_name, $node_transport, $configuration, $setting{{'dir::etc::sourcelist'}}) = ('node:1', 'lab1:1', 1, '', '{}');
        classify_sources();
        print defined((route_request('https://example.org/InRelease', "600\nTarget-Repo-URI: mirror+file:/$_/\n"))[0])
          ? 'node ' : 'upstream ' for qw(signed signed2 unknown);"#,
        sources.path().display()
    );
    let output = run_with_interpreter(&["perl"], &apt_transport_with_main(&code), Stdio::null());
    assert_eq!(output, "node upstream upstream ");
}

#[test]
#[ignore = "needs dash and busybox"]
fn translated_list_keeps_the_order_of_the_mirrors() {
    let expected = "live http://node:1/-/live/a.example.org/x
direct https://me@b.example.org
live http://node:1/-/live/HTTPS///c.example.org
fallback http://a.example.org/x
fallback https://c.example.org
direct http://d.example.org
kept http://node:1/-/kept/1f/a.example.org/x/-or-/HTTPS///c.example.org/-file-
";
    let code = format!(
            "{}HERE=/nonexistent node=node:1 is_relayed=yes has_chosen_node=yes is_signed=yes run_id=1f LIVE_ENTRIES_MAX=3
         look_up_hosts() {{ :; }}
         for_each_entry echo http://a.example.org/x https://me@b.example.org https://c.example.org http://d.example.org",
            installable_script_text("client.sh")
        );
    for shell in SHELLS {
        assert_eq!(run_with_interpreter(shell, &code, Stdio::null()), expected, "{shell:?}");
    }
}

#[test]
fn pacman_wrapper_makes_curl_follow_redirects() {
    let wrapper = &read_script_sources()["pacman/wrapper.sh"];
    let functions = wrapper.split_once("\nfind_program pacman").unwrap().0;
    for (command, expected) in [
        ("/usr/bin/curl -f -o %o -- %u", "/usr/bin/curl -f -o %o -L -- %u"),
        ("curl -qf %u", "curl -qf %u -L"),
        ("/usr/bin/wget %u", "/usr/bin/wget %u"),
    ] {
        let script = format!("{functions}\nline='XferCommand = {command}'; add_setting; printf %s \"$settings\"");
        assert_eq!(run_with_interpreter(&["sh"], &script, Stdio::null()), format!("XferCommand = {expected}"));
    }
}

/// The two downloads meet at a named pipe, so neither ends unless both are running.
#[test]
#[ignore = "needs dash and busybox"]
fn dnf_hook_waits_only_once_for_a_silent_mirror_list() {
    let directory = tempfile::tempdir().unwrap();
    let code = format!(
        "{}{}cd {} && rm -f pipe && mkfifo pipe
         print_response() {{ timeout 30 cat pipe >&2 || echo alone >&2; }}
         exec_curl() {{ timeout 30 sh -c 'echo together >pipe'; false; }}
         node_reaches() {{ false; }}
         HERE=. node=node:1 offline_node=-node:1 list=http://example.org/list; map_list || echo unchanged",
        installable_script_text("client.sh"),
        read_script_sources()["dnf/mirror_list.sh"],
        directory.path().display()
    );
    for shell in SHELLS {
        assert_eq!(run_with_interpreter(shell, &code, Stdio::null()), "unchanged\ntogether\n", "{shell:?}");
    }
}

/// Starts a server that responds to every request with a web page, as a captive portal does.
fn start_captive_portal() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = stream.read(&mut [0; 4096]);
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 7\r\nConnection: close\r\n\r\nwelcome");
        }
    });
    address
}

/// Asserts that the shell hooks and the apt transport choose the node `expected` when they read their settings from
/// `directory`.
fn assert_chosen_node(directory: &Path, expected: &str, case: &str) {
    const DOWNLOAD_URL: &str = "https://me:secret@example.org:8443/debian/x?y";
    let settings_directory = directory.display().to_string();
    let shell_code = format!(
        "{}HERE={settings_directory}; find_node '{DOWNLOAD_URL}'; echo \"$node\"",
        installable_script_text("client.sh")
    );
    for shell in SHELLS {
        assert_eq!(run_with_interpreter(shell, &shell_code, Stdio::null()).trim_end(), expected, "{shell:?}: {case}");
    }
    let perl_code = format!(
        "$HERE = '{settings_directory}'; $apt_pid = $$; @listed_nodes = split ' ', read_file(\"$HERE/nodes\");
         print((choose_node('{DOWNLOAD_URL}'))[0] // '');"
    );
    assert_eq!(
        run_with_interpreter(&["perl"], &apt_transport_with_main(&perl_code), Stdio::null()),
        expected,
        "perl: {case}"
    );
}

#[test]
#[ignore = "needs dash and busybox"]
fn hooks_of_a_machine_with_a_site_key_use_a_relay_or_no_node() {
    let listed_node = start_fake_node();
    let directory = tempfile::tempdir().unwrap();
    let binary = directory.path().join("imirror");
    let calls = directory.path().join("calls");
    fs::write(
        directory.path().join("nodes"),
        format!("{}\n{listed_node}\n{}\n", start_captive_portal(), start_fake_node()),
    )
    .unwrap();
    let install = |code: &str| {
        fs::write(&binary, format!("#!/bin/sh\necho \"$*\" >>{}\n{code}\n", calls.display())).unwrap();
        fs::set_permissions(&binary, fs::Permissions::from_mode(0o755)).unwrap();
    };
    install("echo 127.0.0.1:700 chosen.example.org:3142");
    assert_chosen_node(directory.path(), &listed_node, "the site is not pinned");

    fs::write(directory.path().join("site"), "").unwrap();
    assert_chosen_node(directory.path(), "127.0.0.1:700", "the site is pinned");
    let calls = fs::read_to_string(&calls).unwrap();
    let is_expected =
        |call: &&str| call.starts_with("client relay --owner ") && call.ends_with(" --server https://example.org:8443");
    assert_eq!(calls.lines().filter(is_expected).count(), SHELLS.len() + 1, "{calls}");
    for (code, expected) in [
        ("echo '127.0.0.1:701 [2001:db8::1]:3142 no-logins'", "127.0.0.1:701"),
        ("exit 0", ""),
        ("echo 192.0.2.1:3142", ""),
        ("echo error >&2; exit 2", ""),
        ("kill -KILL $$", ""),
    ] {
        install(code);
        assert_chosen_node(directory.path(), expected, code);
    }
    fs::remove_file(&binary).unwrap();
    assert_chosen_node(directory.path(), "", "the binary is missing");
}

#[test]
fn readme_names_every_script_and_no_other() {
    let readme = fs::read_to_string(format!("{CLIENT_DIRECTORY}/README.md")).unwrap();
    let is_source = |name: &&str| {
        !name.starts_with(['/', '$'])
            && name.matches('/').count() == 1
            && [".sh", ".pl", ".py"].iter().any(|end| name.ends_with(end))
    };
    let mut named: Vec<&str> = readme.split('`').skip(1).step_by(2).filter(is_source).collect();
    named.sort_unstable();
    named.dedup();
    assert_eq!(named, read_script_sources().keys().collect::<Vec<_>>());
}

/// Shell functions share all variables, so only a comment can tell which of them a function depends on.
#[test]
fn shell_functions_document_their_variables() {
    let mut undocumented = Vec::new();
    for (path, text) in
        read_script_sources().iter().filter(|(path, _)| path.ends_with(".sh") && !path.starts_with("setup/"))
    {
        let lines: Vec<&str> = text.lines().collect();
        for (number, line) in lines.iter().enumerate() {
            let Some((name, _)) = line.split_once("() ").filter(|(name, _)| !name.contains(' ')) else { continue };
            let mut comment = lines[..number].iter().rev().take_while(|line| line.starts_with('#'));
            if !comment.any(|line| ["Reads ", "Sets ", "Uses no variables"].iter().any(|word| line.contains(word))) {
                undocumented.push(format!("{path}: {name}"));
            }
        }
    }
    assert!(undocumented.is_empty(), "{undocumented:#?}");
}

/// The hooks and wrappers are linted as the setup installs them, after their source files have been joined.
/// `.github/lint-client-scripts` runs this test by its name, and `.ci/lint` checks the Python files.
#[test]
#[ignore = "needs perlcritic and shellcheck"]
fn installed_programs_pass_their_linters() {
    let directory = tempfile::tempdir().unwrap();
    let prefix = COMMON_SHELL_PREFIX_NAMES.map(installable_script_text).concat();
    let programs = INSTALLABLE_SCRIPTS.iter().copied().filter(|(name, _)| !COMMON_SHELL_PREFIX_NAMES.contains(name));
    let mut files: BTreeMap<&str, Vec<PathBuf>> = BTreeMap::new();
    for (name, text) in
        programs.chain([("script", setup_script()), ("exec", imirror_client::scripts::EXEC_WRAPPER_SCRIPT)])
    {
        let (language, text) = match name.rsplit('.').next() {
            Some("pl") => ("perl", text.to_owned()),
            Some("py") => continue,
            _ if text.starts_with("#!") => ("sh", text.to_owned()),
            _ => ("sh", format!("#!/bin/sh\n{prefix}{text}")),
        };
        let path = directory.path().join(name);
        fs::write(&path, text).unwrap();
        files.entry(language).or_default().push(path);
    }
    let linters = [("sh", "shellcheck -e SC2034 \"$@\""), ("perl", "perlcritic --quiet \"$@\"")];
    for (language, command) in linters {
        let result = Command::new("sh").args(["-c", command, "sh"]).args(&files[language]).output().unwrap();
        let output = [result.stdout, result.stderr].concat();
        assert!(result.status.success(), "{language}: {}", String::from_utf8_lossy(&output));
    }
}

/// All parts of the setup script share one namespace, in which a second definition would silently replace the first.
#[test]
fn no_shell_function_is_defined_twice() {
    let (before, rest) = setup_script().split_once("\nprogram() {").unwrap();
    let (_, after) = rest.rsplit_once("\nEND_OF_PROGRAM\n").unwrap();
    let shared = installable_script_text("client.sh");
    let lines = [before, shared, after].into_iter().flat_map(str::lines);
    let mut names: Vec<&str> = lines.filter_map(|line| Some(line.split_once("() {")?.0)).collect();
    names.sort_unstable();
    assert_eq!(names.windows(2).find(|pair| pair[0] == pair[1]), None);
}

#[test]
#[ignore = "needs dash and busybox"]
fn hooks_probe_upstream_with_the_binary_unless_it_lacks_the_subcommand() {
    let node = start_fake_node();
    let directory = tempfile::tempdir().unwrap();
    let binary = directory.path().join("imirror");
    fs::write(directory.path().join("site"), "").unwrap();
    let code = format!(
        "{}HERE={}; find_node; node_reaches https://example.org; echo $?",
        installable_script_text("client.sh"),
        directory.path().display()
    );
    // The fake node confirms every request, so a failure can only come from the binary.
    for (probe_status, expected) in [(0, "0"), (3, "1"), (5, "1"), (2, "0")] {
        fs::write(&binary, format!("#!/bin/sh\n[ $2 = relay ] || exit {probe_status}\necho {node} lab1:3142\n"))
            .unwrap();
        fs::set_permissions(&binary, fs::Permissions::from_mode(0o755)).unwrap();
        for shell in SHELLS {
            assert_eq!(run_with_interpreter(shell, &code, Stdio::null()).trim_end(), expected, "{shell:?}");
        }
    }
}

#[test]
fn listed_apt_mirror_counts_as_skipped_only_if_its_release_file_has_failed() {
    let setup = &read_script_sources()["apt/setup.sh"];
    for (lines, expected) in [("Get InRelease Ign InRelease", "0"), ("Ign InRelease Get Release Ign Release.gpg", "1")]
    {
        let work = tempfile::tempdir().unwrap();
        let script = format!(
            "{setup}print_line() {{ echo \"$1\"; }}; work='{}'; mkdir $work/apt; printf '%s:1 URL SUITE %s\\n' Get Mirrorlist {lines} |
               sed 1s/SUITE// >$work/apt/output; apt_has_skipped_mirror 'URL SUITE'; printf $?",
            work.path().display()
        );
        assert_eq!(run_with_interpreter(&["sh"], &script, Stdio::null()), expected, "{lines}");
    }
}

#[test]
fn report_omits_passwords_with_slashes() {
    let messages = &read_script_sources()["setup/messages.sh"];
    let work = tempfile::tempdir().unwrap();
    let urls = "http://ann:12/a@host http://ann:a/@host http://ann:a@b/c@host http://host:81/@group";
    let script = format!(
        "{messages}\nwork='{}'; queue_result ''; queue_not_cached '{urls}'; print_line \"$skipped\"",
        work.path().display()
    );
    let output = run_with_interpreter(&["sh"], &script, Stdio::null());
    assert_eq!(output, "Not cached: http://host http://host http://host http://host:81/@group\n");
}

#[test]
fn hooks_call_neither_find_nor_awk() {
    for (name, text) in INSTALLABLE_SCRIPTS {
        for line in text.lines().filter(|line| !line.trim_start().starts_with('#')) {
            assert!(!line.split([' ', '(']).any(|word| ["find", "awk"].contains(&word)), "{name}: {line}");
        }
    }
}

#[test]
#[ignore = "needs dash and busybox"]
fn replacements_for_find_search_all_depths_and_compare_times() {
    let code = r#"
        mkdir -p 'a b/c' empty; touch 'a b/c/x.repo' 'a b/y'; ln -s .. 'a b/loop'; touch -d @100 old same
        print_files_named '*.repo' .
        for files in 'old same' 'old same empty' 'empty old'; do is_any_newer_than $files; printf $?; done
        current_time=160; read_age old; echo " $age"; ! read_age missing || echo found"#;
    let functions = [installable_script_text("client.sh"), &read_script_sources()["shared/files.sh"]].concat();
    for shell in SHELLS {
        let directory = tempfile::tempdir().unwrap();
        let script = format!("{functions}cd {}{code}", directory.path().display());
        assert_eq!(run_with_interpreter(shell, &script, Stdio::null()), "./a b/c/x.repo\n101 60\n", "{shell:?}");
    }
}

#[test]
#[ignore = "needs dash and busybox"]
fn only_plain_urls_of_a_list_count_as_mirrors() {
    let code = r#"print_mirrors "$(printf '# http://a/\n  http://b/$basearch// \r\nhttp://c/;id\nhttp://d/*\nftp://e\n')
        <url type=\"http://f\">https://[::1]/g?h&amp;i/repodata/repomd.xml</url>""#;
    let script = [installable_script_text("client.sh"), code].concat();
    for shell in SHELLS {
        let output = run_with_interpreter(shell, &script, Stdio::null());
        assert_eq!(output, "http://b/$basearch\nhttps://[::1]/g?h&i\n", "{shell:?}");
    }
}

#[test]
fn dnf_hook_states_the_port_of_its_first_mirror() {
    let code = r#"newline='
'
        list_key=metalink list_text=text
        for first in https://a.example.org/x http://a.example.org/x http://user@a.example.org:81 'http://[::1]/x'; do
          upstream_urls=$first${newline}http://b.example.org at=
          state_first_mirror && echo "${at#&imirror-mirror=}"
        done"#;
    let script = [installable_script_text("client.sh"), &read_script_sources()["dnf/mirror_list.sh"], code].concat();
    let output = run_with_interpreter(&["sh"], &script, Stdio::null());
    assert_eq!(output, "a.example.org:443\na.example.org:80\na.example.org:81\n\n");
}

/// Every user can read the arguments of a process.
#[test]
fn proxy_with_a_login_is_kept_and_passed_to_no_program() {
    let proxy = "http://user:sesame@proxy.example.org:3142";
    let code = format!("PATH=/nonexistent; grep() {{ echo \"$@\"; }}; is_node_proxy {proxy} || echo kept");
    let script = [installable_script_text("client.sh"), &code].concat();
    assert_eq!(run_with_interpreter(&["sh"], &script, Stdio::null()), "kept\n");

    let setting = format!("Config-Item: Acquire::http::Proxy={proxy}\n");
    let script = apt_transport_with_main(&format!("print without_node_proxies('{setting}');"));
    assert_eq!(run_with_interpreter(&["perl"], &script, Stdio::null()), setting);
}

#[test]
fn dnf_commands_that_print_urls_are_recognised_under_every_name() {
    for (command, kind) in [
        ("python3 /usr/bin/yumdownloader --urls hello", "urls"),
        ("python3 /usr/bin/yumdownloader hello", "download"),
        ("python3 /usr/bin/repoquery --location hello", "urls"),
        ("dnf reposync -u", "urls"),
        ("python3 -u /usr/bin/dnf reposync", "download"),
    ] {
        let code = format!("exec() {{ echo {command}; }}; classify_command $$; printf $command_kind");
        let script = read_script_sources()["dnf/command_line.sh"].clone() + &code;
        assert_eq!(run_with_interpreter(&["bash"], &script, Stdio::null()), kind, "{command}");
    }
}

#[test]
fn conditional_variables_of_dnf_are_expanded() {
    let code = r#"print_variables() { printf '%s\n' 'v 10' 'v_minor 1' 'empty '; }
        echo 'epel${v_minor:+-z}-$v${v_minor:+.$v_minor} $v$v_minor ${empty:+a}${no:-${v:-b}} ${v:+${no:-c}} $other' |
          sed "$(print_variable_edits)""#;
    let script = read_script_sources()["dnf/parse_config.sh"].clone() + code;
    assert_eq!(run_with_interpreter(&["sh"], &script, Stdio::null()), "epel-z-10.1 101 10 c $other\n");
}

#[test]
fn dnf_hook_demands_the_status_of_a_certificate_if_dnf_does() {
    let code = "for sslverifystatus in 0 1; do use_network_settings; echo \"[$curl_options]\"; done";
    let script = [installable_script_text("client.sh"), &read_script_sources()["dnf/proxy.sh"], code].concat();
    assert_eq!(run_with_interpreter(&["sh"], &script, Stdio::null()), "[]\n[ --cert-status]\n");
}

#[test]
fn pacman_notices_curl_settings_that_could_send_the_relays_urls_to_a_proxy() {
    let wrapper = &read_script_sources()["pacman/wrapper.sh"];
    let function = wrapper
        .split_inclusive("\n} 2>/dev/null\n")
        .find_map(|it| it.split_once("\nsets_own_proxy_exceptions() "))
        .unwrap()
        .1;
    for (options, curlrc, expected) in [
        ("-C - -f", "proxy = proxy.example.org\n# noproxy = a", "1"),
        ("", "noproxy = localhost,*.example.org", "0"),
        ("", "noproxy = \"*\"", "1"),
        ("", "noproxy = a,127.0.0.1", "1"),
        ("", "config = /etc/curlrc", "0"),
        ("--noproxy a", "noproxy = 127.0.0.1", "0"),
        ("-sK /etc/curlrc", "", "0"),
        ("-K /etc/curlrc --noproxy 127.0.0.1", "noproxy = a", "1"),
    ] {
        let home = super::Machine::with_files(&[(".curlrc", curlrc.as_bytes())]);
        let home = home.0.path().display();
        let script = format!(
            "test_curl() {function}HOME='{home}' line='XferCommand = curl {options} -o %o %u'; test_curl; printf $?"
        );
        assert_eq!(run_with_interpreter(&["sh"], &script, Stdio::null()), expected, "{options}; {curlrc}");
    }
}

#[test]
fn dnf_warns_once_if_the_proxy_of_its_shell_would_get_the_requests_for_the_node() {
    let code = "node=node:1 http_proxy=http://ann:sesame@proxy:2; dnf_reaches_node || dnf_reaches_node";
    let script = [installable_script_text("client.sh"), &read_script_sources()["dnf/proxy.sh"], code].concat();
    let output = run_with_interpreter(&["sh"], &script, Stdio::null());
    assert!(
        output.lines().count() == 1 && output.contains("bypasses the cache, because the proxy proxy:2"),
        "{output}"
    );
}

#[test]
fn error_is_attributed_to_the_node_only_if_it_has_the_nodes_header() {
    for (header, reason) in [
        ("Via: 1.1 lab1 (imirror)", "node:1 responded with status 403"),
        ("Proxy-Status: imirror; details=\"refused\"", "node:1: refused"),
        ("Via: 1.1 proxy (squid)", "the request failed with status 403, possibly from a proxy"),
    ] {
        let code = format!(
            "{}exec_curl() {{ echo 'HTTP/1.1 403 Forbidden\n{header}'; }}
             node_name=node:1; request 1 http://node:1/; echo \"$why\"",
            installable_script_text("client.sh")
        );
        let output = run_with_interpreter(&["sh"], &code, Stdio::null());
        assert!(output.starts_with(reason), "{output}");
    }
}

#[test]
fn explanations_of_the_hooks_are_reduced_to_fixed_reasons() {
    let sources = read_script_sources();
    for (file, explanation, reason) in [
        ("apt/routing.pl", "it is excluded with imirror-setup --exclude", "excluded"),
        ("apt/routing.pl", "its host requires a user name and a password, which are never sent to a node", "private"),
        ("apt/routing.pl", "a .onion name must not be looked up in DNS", "private"),
        ("apt/routing.pl", "the URL already points to a node", "unsupported"),
        ("apt/routing.pl", "a node follows redirects, which AllowRedirect forbids", "settings"),
        ("apt/hosts.pl", "/etc/hosts has an address for", "hosts"),
        ("apt/hosts.pl", "DNS has a private address for", "hosts"),
        ("shared/hosts.sh", "DNS has a private address for", "hosts"),
        ("shared/hosts.sh", "/etc/hosts has an address for", "hosts"),
        ("shared/urls.sh", "unsupported URL scheme or format", "unsupported"),
        ("shared/client.sh", "possibly from a proxy or firewall on the way to", "proxy"),
        ("shared/client.sh", "$node_name responded with status $code", "upstream"),
        ("dnf/proxy.sh", "the proxy ${effective_proxy##*@} would get the requests", "proxy"),
        ("zypper/repositories.sh", "its host requires a password, which is never sent to a node", "private"),
    ] {
        assert!(sources[file].contains(explanation), "{file}: {explanation}");
        let functions =
            ["shared/urls.sh", "setup/messages.sh", "setup/bypass.sh"].map(|it| sources[it].as_str()).concat();
        let script = format!("{functions}print_bypass_reason '{explanation}'");
        assert_eq!(run_with_interpreter(&["sh"], &script, Stdio::null()).trim(), reason, "{explanation}");
    }
}

/// The request ends only when the test deletes the directory, so waiting for it would never return.
#[test]
#[ignore = "needs dash and busybox"]
fn report_to_a_hanging_node_keeps_neither_the_script_nor_its_output_open() {
    let sources = read_script_sources();
    let functions = ["setup/messages.sh", "setup/bypass.sh"].map(|it| sources[it].as_str()).concat();
    for shell in SHELLS {
        let work = tempfile::tempdir().unwrap();
        let script = format!(
            "{functions}work='{}'; connect_to_node() {{ node=node; }}; : >$work/known_failed; exec 8>&1
            get() {{ while [ -d $work ]; do sleep 1; done; }}
            send_repository_report; echo $? $counts",
            work.path().display()
        );
        assert_eq!(run_with_interpreter(shell, &script, Stdio::null()), "0 cached=0\n", "{shell:?}");
    }
}

#[test]
fn tool_that_has_lost_the_binary_counts_as_an_unintended_bypass() {
    let sources = read_script_sources();
    let functions = ["setup/messages.sh", "setup/bypass.sh", "setup/tools.sh"].map(|it| sources[it].as_str()).concat();
    for (binary, expected) in [("", "1"), ("true", "0")] {
        let work = tempfile::tempdir().unwrap();
        let script = format!(
            "{functions}work='{}' TOOLS=pip binary={binary}; is_listed() {{ :; }}
            process_tools : status; count_verdicts hook || :",
            work.path().display()
        );
        assert_eq!(run_with_interpreter(&["sh"], &script, Stdio::null()).trim(), expected, "{binary}");
    }
}

#[test]
fn dnf5_without_its_plugin_counts_as_a_bypass_only_where_the_wrapper_does_not_help() {
    let sources = read_script_sources();
    let files = ["setup/messages.sh", "setup/bypass.sh", "setup/path.sh", "dnf/setup.sh"];
    let functions = files.map(|it| sources[it].as_str()).concat();
    for (user, has_daemon, expected) in [("you", false, ""), ("sudo", false, "hook"), ("you", true, "incomplete")] {
        let work = tempfile::tempdir().unwrap();
        let script = format!(
            "{functions}cd '{}'; work=. sudo=sudo real_directory=/usr/bin; touch messages verdicts
            has_service() {{ {has_daemon}; }}; has_library() {{ false; }}; echo {user} /usr/bin:/usr/local/bin >paths
            dnf5_install_actions; report_path_order dnf5 /usr/local/bin; cut -d ' ' -f 1 verdicts",
            work.path().display()
        );
        assert_eq!(run_with_interpreter(&["sh"], &script, Stdio::null()).trim(), expected, "{user} {has_daemon}");
    }
}

#[test]
fn build_with_cache_sends_no_report_for_its_host() {
    let with_cache = fs::read_to_string(format!("{CLIENT_DIRECTORY}/../deploy/container-build/with-cache")).unwrap();
    let (functions, _) = with_cache.split_once("\nread -r node").unwrap();
    let setup =
        read_script_sources()["setup/bypass.sh"].clone() + "get() { echo sent >&3; }; send_counts cached=0 node";
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, setup).unwrap();
    for (command, expected) in [("run_setup", ""), ("sh $script", "sent\n")] {
        let script = format!("{functions}script='{}'; {command} 3>&1", file.path().display());
        assert_eq!(run_with_interpreter(&["sh"], &script, Stdio::null()), expected, "{command}");
    }
}
