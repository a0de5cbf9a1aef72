//! Tests of HTTPS requests.

use super::*;

#[tokio::test]
async fn verified_tls_connection_is_reused() {
    let (tls, roots) = tls_step_and_ca("127.0.0.1", (2000, 2100));
    let origin = ScriptedServer::start(vec![vec![tls, Respond(OK_RESPONSE), Respond(OK_RESPONSE)]]).await;
    let upstream = upstream_trusting(&upstream_config(None), roots);
    let url = Url::parse(&format!("https://{}/", origin.address)).unwrap();
    for _ in 0..2 {
        assert_eq!(read_body(upstream.client.send(get_request(url.clone())).await.unwrap()).await.unwrap(), "ok");
    }
    assert_eq!(origin.accepted_connection_count(), 1);
}

#[tokio::test]
async fn second_connection_resumes_the_tls_session() {
    let (ServerScriptStep::Tls(acceptor), roots) = tls_step_and_ca("127.0.0.1", (2000, 2100)) else { unreachable!() };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = Url::parse(&format!("https://{}/", listener.local_addr().unwrap())).unwrap();
    let upstream = upstream_trusting(&upstream_config(None), roots);
    for expected in [rustls::HandshakeKind::Full, rustls::HandshakeKind::Resumed] {
        let serve = async {
            let mut stream = acceptor.accept(listener.accept().await.unwrap().0).await.unwrap();
            read_request(&mut stream).await.unwrap();
            stream.write_all(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n").await.unwrap();
            stream.shutdown().await.unwrap();
            stream.get_ref().1.handshake_kind()
        };
        let (handshake, response) = tokio::join!(serve, upstream.client.send(get_request(url.clone())));
        assert_eq!((response.unwrap().status.as_u16(), handshake), (204, Some(expected)));
    }
}

#[tokio::test]
async fn plain_http_port_is_reported_as_not_using_tls() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = Url::parse(&format!("https://{}/", listener.local_addr().unwrap())).unwrap();
    tasks::spawn("plain", async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
        let _ = stream.read_to_end(&mut Vec::new()).await;
    });
    let upstream = upstream_trusting(&upstream_config(None), tls_step_and_ca("127.0.0.1", (2000, 2100)).1);
    let fault = upstream.client.send(get_request(url)).await.err().unwrap();
    assert!(fault.cause_label() == "tls" && fault.to_string().contains("does not use TLS"), "{fault}");
}

#[tokio::test]
async fn any_tls_verification_error_fails_the_request() {
    let (_, foreign_roots) = tls_step_and_ca("127.0.0.1", (2000, 2100));
    for (name, years, roots, advice) in [
        ("127.0.0.1", (2000, 2001), None, "renew the certificate"),
        ("127.0.0.1", (2090, 2100), None, "clock"),
        ("other.example.org", (2000, 2100), None, "a host name that the certificate is valid for"),
        ("127.0.0.1", (2000, 2100), Some(foreign_roots), "SSL_CERT_FILE"),
    ] {
        let (tls, own_roots) = tls_step_and_ca(name, years);
        let origin = ScriptedServer::start(vec![vec![tls, Respond(OK_RESPONSE)]]).await;
        let upstream = upstream_trusting(&upstream_config(None), roots.unwrap_or(own_roots));
        let url = Url::parse(&format!("https://{}/", origin.address)).unwrap();
        let fault = upstream.client.send(get_request(url.clone())).await.err().unwrap();
        assert_eq!(fault.cause_label(), "tls", "{name} {years:?}: {fault}");
        assert!(fault.to_string().contains(advice), "{fault}");
        assert!(origin.received_requests().is_empty() && upstream.host_health.known_outage_error(&url).is_some());
    }
}

/// Uses certificates like those from `openssl req -x509 -subj /CN=127.0.0.1`: self-signed, without alternative names.
#[tokio::test]
async fn self_signed_certificate_in_trust_store_is_accepted() {
    const HOST: &str = "127.0.0.1";
    const VALID_YEARS: (i32, i32) = (2000, 2100);
    let self_signed = |name: &str, years: (i32, i32), is_ca| {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.is_ca = if is_ca { rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained) } else { rcgen::IsCa::NoCa };
        (params.not_before, params.not_after) =
            (rcgen::date_time_ymd(years.0, 1, 1), rcgen::date_time_ymd(years.1, 1, 1));
        let certificate = params.self_signed(&key).unwrap();
        (tls_step_with_certificate(&certificate, &key), vec![certificate.der().clone()])
    };
    let other_roots = tls_step_and_ca(HOST, VALID_YEARS).1;
    for ((tls, certificate), is_trusted, expected_error) in [
        (self_signed(HOST, VALID_YEARS, true), true, ""),
        (self_signed(HOST, VALID_YEARS, false), true, ""),
        (self_signed("other.example.org", VALID_YEARS, true), true, "no subjectAltName"),
        (self_signed(HOST, (2000, 2001), true), true, "renew the certificate"),
        (self_signed(HOST, VALID_YEARS, true), false, "certificate: CaUsedAsEndEntity; the host's administrator"),
    ] {
        let origin = ScriptedServer::start(vec![vec![tls, Respond(OK_RESPONSE)]]).await;
        let upstream =
            upstream_trusting(&upstream_config(None), if is_trusted { certificate } else { other_roots.clone() });
        let url = Url::parse(&format!("https://{}/", origin.address)).unwrap();
        let fault =
            upstream.client.send(get_request(url)).await.err().map(|fault| fault.to_string()).unwrap_or_default();
        assert!(
            fault.contains(expected_error) && fault.is_empty() == expected_error.is_empty(),
            "{expected_error}: {fault}"
        );
    }
}
