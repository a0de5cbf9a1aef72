//! Tests of download leases, from the side of the coordinator and of the requester.

use super::*;

fn node(number: u8) -> NodeId {
    NodeId([number; 16])
}

const KEY: Key = Key([9; 16]);

fn at(millis: u64) -> Instant {
    Instant::from_micros(millis * 1000)
}

fn home_with_claims(askers: impl Iterator<Item = u8>) -> (Claims, Vec<Verdict>) {
    let (mut claims, homes) = (Claims::default(), [node(1)]);
    let scene = Scene { now: at(0), own: node(1), homes: &homes };
    let verdicts = askers.map(|asker| claims.judge(&scene, node(asker), KEY, None, None)).collect();
    (claims, verdicts)
}

#[test]
fn one_lease_is_granted_and_no_source_has_more_than_two_followers() {
    let (_, verdicts) = home_with_claims(2..=100);
    assert_eq!(verdicts.iter().filter(|verdict| **verdict == Verdict::Granted).count(), 1);
    for source in 2..=100 {
        assert!(
            verdicts.iter().filter(|verdict| **verdict == Verdict::Follow(node(source))).count()
                <= usize::from(tree::FOLLOWERS_MAX)
        );
    }
}

#[test]
fn first_node_to_report_a_failed_fetcher_gets_the_lease() {
    let (mut claims, _) = home_with_claims(2..=9);
    let homes = [node(1)];
    let scene = Scene { now: at(10), own: node(1), homes: &homes };
    assert_eq!(claims.judge(&scene, node(3), KEY, Some(node(2)), None), Verdict::Granted);
    assert_eq!(claims.judge(&scene, node(4), KEY, Some(node(2)), None), Verdict::Follow(node(3)));
}

#[test]
fn renewed_or_finished_download_is_remembered_until_it_expires() {
    let (mut claims, _) = home_with_claims(2..=2);
    let homes = [node(1)];
    let later = Scene { now: at(1900), own: node(1), homes: &homes };
    claims.renewed(later.now, node(2), &[KEY]);
    let scene = Scene { now: at(3800), ..later };
    assert_eq!(claims.judge(&scene, node(3), KEY, None, None), Verdict::Follow(node(2)));
    claims.ended_at(scene.now, node(2), KEY, true);
    let scene = Scene { now: at(13_000), ..scene };
    assert_eq!(claims.judge(&scene, node(4), KEY, None, None), Verdict::Follow(node(3)));
    let scene = Scene { now: at(14_000), ..scene };
    assert_eq!(claims.judge(&scene, node(5), KEY, None, None), Verdict::Granted);
}

#[test]
fn silent_coordinator_and_deputy_lead_to_an_unshared_download() {
    let homes = [node(1), node(2), node(3)];
    let (first, second) = home_and_deputy(KEY, homes);
    let own = homes.into_iter().find(|node| Some(*node) != first && Some(*node) != second).unwrap();
    let (mut claims, mut out) = (Claims::default(), Outbox::default());
    let scene = |now| Scene { now, own, homes: &homes };
    claims.claim(&scene(at(0)), KEY, None, None, &mut out);
    assert_eq!(out.messages(), [(first.unwrap(), Message::Claim(KEY, None))]);
    assert_eq!(claims.deadline(), Some(at(200)));
    claims.advance(&scene(at(200)), &mut out);
    assert_eq!(out.messages(), [(second.unwrap(), Message::Claim(KEY, None))]);
    claims.advance(&scene(at(400)), &mut out);
    assert!(core::iter::from_fn(|| out.pop()).any(|output| output == Output::Granted { key: KEY, shared: false }));
    // A response that arrives after the timeout is ignored.
    claims.verdict(&scene(at(401)), second.unwrap(), KEY, Verdict::Follow(node(7)), &mut out);
    assert_eq!(out.pop(), None);
}

#[test]
fn suspended_requester_extends_its_timeout() {
    let homes = [node(1), node(2), node(3)];
    let (first, second) = home_and_deputy(KEY, homes);
    let own = homes.into_iter().find(|node| Some(*node) != first && Some(*node) != second).unwrap();
    let (mut claims, mut out) = (Claims::default(), Outbox::default());
    let scene = |now| Scene { now, own, homes: &homes };
    claims.claim(&scene(at(0)), KEY, None, None, &mut out);
    out.messages();
    claims.advance(&scene(at(4000)), &mut out);
    assert_eq!((out.pop(), claims.deadline()), (None, Some(at(4200))));
    claims.verdict(&scene(at(4001)), first.unwrap(), KEY, Verdict::Follow(node(7)), &mut out);
    assert_eq!(out.pop(), Some(Output::Follow { key: KEY, peer: node(7) }));
}

#[test]
fn object_with_one_holder_is_relayed_by_its_readers() {
    let (mut claims, homes, holder) = (Claims::default(), [node(1)], Some(node(2)));
    let scene = Scene { now: at(0), own: node(1), homes: &homes };
    let sources = [3, 4, 5].map(|asker| claims.judge(&scene, node(asker), KEY, None, holder));
    assert_eq!(sources, [2, 3, 4].map(|source| Verdict::Follow(node(source))));
    // The holder turns out not to have the object any more.
    assert_eq!(claims.judge(&scene, node(3), KEY, holder, holder), Verdict::Granted);
}

#[test]
fn requester_reads_from_a_known_holder_despite_a_grant() {
    let homes = [node(1), node(2), node(3)];
    let (first, _) = home_and_deputy(KEY, homes);
    let own = homes.into_iter().find(|node| Some(*node) != first).unwrap();
    let scene = |now| Scene { now, own, homes: &homes };
    let follows = Some(Output::Follow { key: KEY, peer: node(7) });
    let (mut claims, mut out) = (Claims::default(), Outbox::default());
    claims.claim(&scene(at(0)), KEY, None, Some(node(7)), &mut out);
    out.messages();
    claims.verdict(&scene(at(1)), first.unwrap(), KEY, Verdict::Granted, &mut out);
    assert_eq!((out.pop(), out.pop()), (follows.clone(), None));
    // The node also reads from the holder if there is no coordinator.
    let nobody = Scene { homes: &[], ..scene(at(2)) };
    claims.claim(&nobody, KEY, None, Some(node(7)), &mut out);
    assert_eq!((out.pop(), out.pop()), (follows, None));
}
