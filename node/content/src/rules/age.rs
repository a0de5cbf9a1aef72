//! Calculates the age and freshness lifetime of a response (RFC 9111 4.2).

use std::time::Duration;

use http::header::{AGE, DATE, EXPIRES, HeaderName, LAST_MODIFIED};
use http::{HeaderMap, StatusCode};
use imirror_base::os::clock::Timestamp;

use super::cache_control::{DELTA_SECONDS_MAX, Directives, parse_delta_seconds};
use super::version;

/// The upper limit for a heuristic freshness lifetime.
const HEURISTIC_LIFETIME_MAX: Duration = Duration::from_secs(24 * 3600);

/// The times at which a request was sent and its response headers arrived.
#[derive(Debug, Clone, Copy)]
pub struct RequestResponseTimes {
    pub requested_at: Timestamp,
    pub responded_at: Timestamp,
}

/// Returns the age of a response on arrival (`corrected_initial_age` in RFC 9111 4.2.3). The age is rounded down to
/// whole seconds, because otherwise a response with a one-second lifetime would never be fresh.
///
/// A `Date` in the future indicates clock skew and counts as an apparent age of zero.
pub(super) fn initial_age(headers: &HeaderMap, times: RequestResponseTimes) -> Duration {
    let apparent = date_header(headers, DATE).map_or(Duration::ZERO, |date| times.responded_at.since(date));
    let response_delay = times.responded_at.since(times.requested_at);
    let corrected = age_header(headers).saturating_add(response_delay);
    Duration::from_secs(apparent.max(corrected).as_secs().min(DELTA_SECONDS_MAX))
}

/// Returns the current age of a cached response (RFC 9111 4.2.3). `headers` must be the headers as they were cached, in
/// which `Age` holds the age on arrival. `validated_at` is when the response arrived or was last revalidated.
pub fn current_age(headers: &HeaderMap, validated_at: Timestamp, now: Timestamp) -> Duration {
    let age = age_header(headers).saturating_add(now.since(validated_at));
    age.min(Duration::from_secs(DELTA_SECONDS_MAX))
}

/// Returns the freshness lifetime for a shared cache (RFC 9111 4.2.1): the explicit lifetime if there is one, and
/// otherwise a heuristic one where that is permitted.
pub(crate) fn freshness_lifetime(status: StatusCode, headers: &HeaderMap) -> Duration {
    let directives = Directives::from_response(headers);
    explicit_lifetime(&directives, headers).unwrap_or_else(|| heuristic_lifetime(status, &directives, headers))
}

/// Returns the lifetime from `s-maxage`, `max-age` or `Expires`, in that order. An invalid `Expires`, such as `0` or
/// `-1`, means already expired (RFC 9111 5.3). The `max-age` in `CDN-Cache-Control` is used if it is shorter. It is
/// also used if no other lifetime is given, because it is more reliable than a heuristic lifetime.
pub(super) fn explicit_lifetime(directives: &Directives, headers: &HeaderMap) -> Option<Duration> {
    let explicit =
        directives.directive_duration("s-maxage").or_else(|| directives.directive_duration("max-age")).or_else(|| {
            headers.contains_key(EXPIRES).then(|| match (date_header(headers, EXPIRES), date_header(headers, DATE)) {
                (Some(expires), Some(date)) => expires.since(date),
                _ => Duration::ZERO,
            })
        });
    explicit.into_iter().chain(Directives::from_cdn_cache_control(headers).directive_duration("max-age")).min()
}

/// Returns the heuristic lifetime: a tenth of the time between `Last-Modified` and `Date`, up to one day (RFC 9111
/// 4.2.2).
fn heuristic_lifetime(status: StatusCode, directives: &Directives, headers: &HeaderMap) -> Duration {
    if !is_heuristically_cacheable(status) && !directives.has("public") {
        return Duration::ZERO;
    }
    match (date_header(headers, LAST_MODIFIED), date_header(headers, DATE)) {
        (Some(modified), Some(date)) => (date.since(modified) / 10).min(HEURISTIC_LIFETIME_MAX),
        _ => Duration::ZERO,
    }
}

/// Returns whether `status` is cacheable by default (RFC 9110 15.1). 206 is excluded, because partial content is never
/// cached as a full response.
pub(super) fn is_heuristically_cacheable(status: StatusCode) -> bool {
    matches!(status.as_u16(), 200 | 203 | 204 | 300 | 301 | 308 | 404 | 405 | 410 | 414 | 501)
}

/// Parses the first value of the `Age` header. An invalid value counts as zero (RFC 9111 5.1), and an excessive value
/// is capped (RFC 9111 1.2.2).
pub(super) fn age_header(headers: &HeaderMap) -> Duration {
    let first = headers.get(AGE).and_then(|v| v.to_str().ok()).and_then(|v| v.split(',').next());
    first.and_then(|text| parse_delta_seconds(text.trim())).unwrap_or_default()
}

fn date_header(headers: &HeaderMap, name: HeaderName) -> Option<Timestamp> {
    version::date_header(headers, name).map(Timestamp::from_system_time)
}

#[cfg(test)]
mod tests {
    use super::super::header_map;
    use super::*;

    #[test]
    fn cdn_cache_control_restricts_but_never_extends_caching() {
        for (pairs, seconds) in [
            (&[("cdn-cache-control", "max-age=60")][..], 60),
            (&[("cache-control", "max-age=600"), ("cdn-cache-control", "max-age=60")], 60),
            (&[("cache-control", "max-age=60"), ("cdn-cache-control", "max-age=600")], 60),
        ] {
            assert_eq!(freshness_lifetime(StatusCode::OK, &header_map(pairs)).as_secs(), seconds, "{pairs:?}");
        }
        let directives = |pairs| Directives::from_response(&header_map(pairs));
        assert!(directives(&[("cache-control", "max-age=60"), ("cdn-cache-control", "no-store")]).has("no-store"));
        assert!(directives(&[("cache-control", "no-store"), ("cdn-cache-control", "public")]).has("no-store"));
    }

    const NOON_HTTP_DATE: &str = "Mon, 02 Jan 2023 12:00:00 GMT";
    const NOON_TIMESTAMP: Timestamp = Timestamp(1_672_660_800_000);

    fn seconds(s: u64) -> Duration {
        Duration::from_secs(s)
    }

    #[test]
    fn initial_age_accounts_for_date_age_and_delay_rfc9111_4_2_3() {
        for (pairs, delay_ms, late_s, age) in [
            (&[("date", NOON_HTTP_DATE)][..], 0, 0, 0),
            // A `Date` in the past gives the response an `apparent_age`.
            (&[("date", NOON_HTTP_DATE)], 0, 10, 10),
            // The response delay is added to the `Age` header.
            (&[("date", NOON_HTTP_DATE), ("age", "7")], 0, 0, 7),
            (&[("date", NOON_HTTP_DATE), ("age", "7")], 2000, 0, 9),
            (&[("date", NOON_HTTP_DATE), ("age", "7")], 999, 0, 7),
            (&[("date", NOON_HTTP_DATE), ("age", "7")], 1999, 0, 8),
            (&[("date", NOON_HTTP_DATE), ("age", "7")], 0, 10, 10),
            (&[("date", NOON_HTTP_DATE), ("age", "70")], 0, 10, 70),
            // A missing or invalid `Date` or `Age` is ignored.
            (&[("age", "7")], 0, 0, 7),
            (&[("date", "today"), ("age", "7")], 0, 10, 7),
            (&[("date", NOON_HTTP_DATE), ("age", "-7")], 0, 0, 0),
            (&[("date", NOON_HTTP_DATE), ("age", "7.5")], 0, 0, 0),
            (&[("date", NOON_HTTP_DATE), ("age", "")], 0, 0, 0),
            // Only the first of several `Age` values counts (RFC 9111 5.1).
            (&[("date", NOON_HTTP_DATE), ("age", "7, 100")], 0, 0, 7),
            (&[("date", NOON_HTTP_DATE), ("age", "7"), ("age", "100")], 0, 0, 7),
            // An excessive age is capped (RFC 9111 1.2.2).
            (&[("date", NOON_HTTP_DATE), ("age", "99999999999999999999")], 5000, 0, 1 << 31),
        ] {
            let responded_at = NOON_TIMESTAMP + seconds(late_s);
            let times = RequestResponseTimes { requested_at: Timestamp(responded_at.0 - delay_ms), responded_at };
            assert_eq!(initial_age(&header_map(pairs), times), seconds(age), "{pairs:?} {delay_ms} {late_s}");
        }
        // A `Date` in the future gives an age of zero.
        let early = Timestamp(NOON_TIMESTAMP.0 - 3_600_000);
        let times = RequestResponseTimes { requested_at: early, responded_at: early };
        assert_eq!(initial_age(&header_map(&[("date", NOON_HTTP_DATE)]), times), seconds(0));
    }

    #[test]
    fn current_age_grows_with_time_and_is_capped() {
        let age = |text, elapsed| {
            current_age(&header_map(&[("age", text)]), NOON_TIMESTAMP, NOON_TIMESTAMP + seconds(elapsed)).as_secs()
        };
        assert_eq!(age("5", 0), 5);
        assert_eq!(age("5", 60), 65);
        assert_eq!(age("2147483648", 60), 1 << 31);
        assert_eq!(age("0", u64::MAX), 1 << 31);
        // If the clock is set back, the age does not drop below the age on arrival.
        assert_eq!(current_age(&header_map(&[("age", "5")]), NOON_TIMESTAMP, Timestamp(0)), seconds(5));
    }

    #[test]
    fn explicit_lifetime_takes_precedence_over_heuristic_rfc9111_4_2_1() {
        const ONE_PM_HTTP_DATE: &str = "Mon, 02 Jan 2023 13:00:00 GMT";
        const ELEVEN_AM_HTTP_DATE: &str = "Mon, 02 Jan 2023 11:00:00 GMT";
        const TEN_YEARS_AGO: &str = "Wed, 02 Jan 2013 12:00:00 GMT";
        let ok = StatusCode::OK;
        for (status, pairs, lifetime) in [
            (ok, &[("cache-control", "max-age=60")][..], 60),
            (ok, &[("cache-control", "s-maxage=5, max-age=60")], 5),
            (ok, &[("cache-control", "max-age=60"), ("expires", ONE_PM_HTTP_DATE), ("date", NOON_HTTP_DATE)], 60),
            (ok, &[("expires", ONE_PM_HTTP_DATE), ("date", NOON_HTTP_DATE)], 3600),
            (ok, &[("expires", ELEVEN_AM_HTTP_DATE), ("date", NOON_HTTP_DATE)], 0),
            (ok, &[("expires", "0"), ("date", NOON_HTTP_DATE), ("last-modified", ELEVEN_AM_HTTP_DATE)], 0),
            (ok, &[("expires", ONE_PM_HTTP_DATE), ("expires", ELEVEN_AM_HTTP_DATE), ("date", NOON_HTTP_DATE)], 0),
            (
                ok,
                &[("cache-control", "max-age=soon"), ("last-modified", ELEVEN_AM_HTTP_DATE), ("date", NOON_HTTP_DATE)],
                0,
            ),
            (ok, &[("cache-control", "max-age=99999999999")], 1 << 31),
            // These cases cover heuristic lifetimes (RFC 9111 4.2.2).
            (ok, &[("last-modified", ELEVEN_AM_HTTP_DATE), ("date", NOON_HTTP_DATE)], 360),
            (ok, &[("last-modified", TEN_YEARS_AGO), ("date", NOON_HTTP_DATE)], 86400),
            (ok, &[("last-modified", ONE_PM_HTTP_DATE), ("date", NOON_HTTP_DATE)], 0),
            (ok, &[("date", NOON_HTTP_DATE)], 0),
            (StatusCode::NOT_FOUND, &[("last-modified", ELEVEN_AM_HTTP_DATE), ("date", NOON_HTTP_DATE)], 360),
            (StatusCode::FOUND, &[("last-modified", ELEVEN_AM_HTTP_DATE), ("date", NOON_HTTP_DATE)], 0),
            (
                StatusCode::FOUND,
                &[("cache-control", "public"), ("last-modified", ELEVEN_AM_HTTP_DATE), ("date", NOON_HTTP_DATE)],
                360,
            ),
            (StatusCode::FOUND, &[("cache-control", "max-age=60")], 60),
        ] {
            assert_eq!(freshness_lifetime(status, &header_map(pairs)), seconds(lifetime), "{status} {pairs:?}");
        }
    }

    proptest::proptest! {
        #[test]
        fn age_is_monotonic_and_capped_for_any_input(age in "[0-9,-]{0,25}", requested in proptest::num::u64::ANY, responded in proptest::num::u64::ANY, now in proptest::num::u64::ANY) {
            let mut headers = header_map(&[("date", NOON_HTTP_DATE)]);
            headers.extend(http::HeaderValue::from_str(&age).ok().map(|v| (AGE, v)));
            let times = RequestResponseTimes { requested_at: Timestamp(requested), responded_at: Timestamp(responded) };
            proptest::prop_assert!(initial_age(&headers, times).as_secs() <= DELTA_SECONDS_MAX);
            let early = current_age(&headers, Timestamp(responded), Timestamp(now));
            let late = current_age(&headers, Timestamp(responded), Timestamp(now) + seconds(1));
            proptest::prop_assert!(early <= late && late.as_secs() <= DELTA_SECONDS_MAX);
        }
    }
}
