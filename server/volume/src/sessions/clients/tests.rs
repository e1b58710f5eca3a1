//! Tests of leases, grace periods and stored results.

use super::*;

const A: ClientId = ClientId([1; 16]);
const B: ClientId = ClientId([2; 16]);
const F: Gfid = Gfid([7; 16]);

#[test] // PROTOCOL 16
fn no_count_that_a_client_announces_closes_a_file_for_others() {
    let mut clients = Clients::new();
    clients.count_open(A, F, SetId(0), 1);
    clients.announce(B, HashMap::from([(F, (SetId(0), u32::MAX))]));
    assert!(!clients.count_open(B, F, SetId(0), -1));
    assert!(clients.announce(B, HashMap::new()).is_empty() && clients.opens().is_open(&F));
}

#[test] // PROTOCOL 16
fn an_object_is_open_as_long_as_any_client_has_it_open() {
    let mut clients = Clients::new();
    assert!(!clients.count_open(A, F, SetId(0), 1));
    assert!(!clients.count_open(B, F, SetId(0), 1));
    assert!(!clients.count_open(A, F, SetId(0), -1));
    assert!(clients.opens().is_open(&F));
    let closed = clients.announce(B, HashMap::new());
    assert_eq!(closed, [(F, SetId(0))]);
    assert!(!clients.opens().is_open(&F));
    clients.announce(B, HashMap::from([(F, (SetId(0), 2))]));
    assert!(clients.announce(B, HashMap::from([(F, (SetId(0), 1))])).is_empty());
    let end = Instant::now() + client_lease() + Duration::from_secs(1);
    assert_eq!(looks_until(&mut clients, end), [(F, SetId(0))]);
    assert!(clients.by_id.is_empty());
}

#[test]
fn a_file_is_known_to_be_the_same_everywhere_for_as_long_as_it_is_open() {
    let mut clients = Clients::new();
    clients.note_compared(F);
    assert!(!clients.is_compared(&F), "nobody has it open");
    assert!(!clients.count_open(A, F, SetId(0), 1) && !clients.count_open(B, F, SetId(0), 1));
    clients.note_compared(F);
    assert!(!clients.count_open(A, F, SetId(0), -1) && clients.is_compared(&F));
    assert!(clients.count_open(B, F, SetId(0), -1) && !clients.is_compared(&F));
}

/// Looks for silent clients every second until then.
fn looks_until(clients: &mut Clients, end: Instant) -> Vec<(Gfid, SetId)> {
    let mut closed = Vec::new();
    while clients.looked_at < end {
        closed.extend(clients.end_silent(clients.looked_at + Duration::from_secs(1), &[]));
    }
    closed
}

#[test]
fn a_server_that_stood_still_does_not_take_its_clients_for_silent() {
    let mut clients = Clients::new();
    clients.expect([B]);
    clients.client(A).seen(1);
    assert!(!clients.count_open(A, F, SetId(0), 1));
    let back = Instant::now() + 10 * client_lease();
    assert!(clients.end_silent(back, &[]).is_empty());
    assert!(clients.opens().is_open(&F) && clients.expected.contains(&B));
    clients.client(A).last_seen = Some(back);
    assert!(looks_until(&mut clients, back + client_lease() / 2).is_empty());
    assert_eq!(looks_until(&mut clients, back + 2 * client_lease()), [(F, SetId(0))]);
    assert!(clients.expected.is_empty());
}

#[test]
fn a_mount_of_a_client_from_elsewhere_is_its_own_and_one_of_few() {
    let mut clients = Clients::new();
    let (one, two) = (Some(NodeId([1; 16])), Some(NodeId([2; 16])));
    let greet = |clients: &mut Clients, id: ClientId, owner: Option<NodeId>| {
        clients.check_owner(&id, owner.map(|id| Owner { id, mounts_max: 32 }))?;
        let client = clients.client(id);
        (client.session, client.owner) = (client.session + 1, owner);
        Ok::<(), String>(())
    };
    greet(&mut clients, A, one).unwrap();
    greet(&mut clients, A, one).unwrap();
    greet(&mut clients, B, None).unwrap();
    assert!(greet(&mut clients, A, two).is_err() && greet(&mut clients, A, None).is_err());
    assert!(greet(&mut clients, B, one).is_err(), "a node's own mount");
    for n in 1..32 {
        greet(&mut clients, ClientId([100 + n; 16]), one).unwrap();
    }
    assert!(greet(&mut clients, ClientId([99; 16]), one).unwrap_err().contains("32 mounts"));
    assert!(greet(&mut clients, ClientId([99; 16]), two).is_ok() && greet(&mut clients, A, one).is_ok());
}

#[test] // PROTOCOL 16
fn after_a_restart_everything_is_open_until_the_known_clients_have_spoken() {
    let mut clients = Clients::new();
    clients.expect([A, B]);
    assert!(clients.opens().is_open(&F));
    clients.announce(A, HashMap::new());
    assert!(clients.opens().is_open(&F));
    clients.grace_until = Instant::now();
    clients.end_silent(Instant::now(), &[]);
    assert!(!clients.opens().is_open(&F));
    assert!(clients.ended.contains(&B));
}

#[test] // PROTOCOL 16
fn a_client_that_knew_no_map_has_nothing_of_a_set_that_nobody_else_has_led() {
    let (mut clients, set) = (Clients::new(), SetId(0));
    clients.client(A).session = 1;
    (clients.client(A).last_seen, clients.client(B).last_seen) = (Some(Instant::now()), Some(Instant::now()));
    assert_eq!(clients.behind(set, FIRST_EPOCH), [B], "it is known by its effects alone");
    assert_eq!(clients.behind(set, FIRST_EPOCH + 1).len(), 2);
    clients.client(A).epochs = vec![FIRST_EPOCH + 1];
    assert_eq!(clients.behind(set, FIRST_EPOCH + 1), [B]);
}

#[test] // R6
fn results_outlive_the_lease() {
    let (mut clients, led_elsewhere) = (Clients::new(), [SetId(1)]);
    let effect = |set: u64| Effect {
        position: Position { epoch: 2, seq: set },
        time: Default::default(),
        client: A.0,
        request: set,
        steps: Vec::new(),
        outcome: Outcome::default(),
    };
    [0, 1].into_iter().for_each(|set| clients.remember(SetId(set as u16), &effect(set)));
    (2..).take(RESULTS_LEFT.0).for_each(|request| clients.remember(SetId(0), &effect(request)));
    assert!(clients.behind(SetId(1), 9).is_empty(), "results alone give it no lease");
    clients.client(A).session = 1;
    clients.count_open(A, F, SetId(1), 1);
    let later = |clients: &mut Clients, after: Duration| {
        clients.looked_at = Instant::now() + after - Duration::from_secs(1);
        clients.end_silent(Instant::now() + after, &led_elsewhere)
    };
    assert_eq!(later(&mut clients, client_lease() * 2), [(F, SetId(1))]);
    assert!(!clients.has_result(&effect(0)) && clients.has_result(&effect(1)));
    assert!(!clients.has_lease(&A) && clients.behind(SetId(1), 9).len() == 1);
    assert!(later(&mut clients, RESULTS_KEPT / 2).is_empty());
    assert!(clients.has_result(&effect(1)) && clients.has_result(&effect(2)));
    later(&mut clients, RESULTS_KEPT * 2);
    assert!(!clients.has_result(&effect(1)), "not for ever");
}

#[test] // R6
fn what_ran_while_another_member_led_is_known_by_its_epoch() {
    let (mut clients, set) = (Clients::new(), SetId(1));
    let effect = Effect {
        position: Position { epoch: 2, seq: 7 },
        time: Default::default(),
        client: A.0,
        request: 5,
        steps: Vec::new(),
        outcome: Outcome::default(),
    };
    clients.remember(set, &effect);
    assert!(clients.ran_before(set, A, 5, 3));
    assert!(!clients.ran_before(set, A, 5, 2), "by this reign itself");
    assert!(!clients.ran_before(set, A, 6, 3) && !clients.ran_before(set, B, 5, 3));
    assert!(!clients.ran_before(SetId(0), A, 5, 3), "on another set");
    clients.client(A).seen(6);
    assert!(clients.has_seen(&A, 5) && !clients.ran_before(set, A, 5, 3), "its result is dropped, and it is over");
    assert!(!clients.has_seen(&A, 6) && !clients.has_seen(&B, 5));
}

#[test] // PROTOCOL 13
fn results_are_kept_until_the_client_has_seen_them() {
    let mut clients = Clients::new();
    for request in 1..=3 {
        let outcome = Outcome { written: Some((1, request)), ..Outcome::default() };
        let effect = Effect {
            position: Default::default(),
            time: Default::default(),
            client: A.0,
            request,
            steps: Vec::new(),
            outcome,
        };
        clients.remember(SetId(1), &effect);
    }
    clients.client(A).seen(3);
    assert_eq!(clients.kept_results(SetId(1)).iter().map(|e| e.request).collect::<Vec<_>>(), [3]);
    assert!(clients.kept_results(SetId(0)).is_empty());
    clients.remember(SetId(1), &clients.kept_results(SetId(1)).pop().map(|e| Effect { request: 9, ..e }).unwrap());
    assert_eq!(clients.kept_results(SetId(1)).iter().map(|e| e.request).collect::<Vec<_>>(), [9, 3], "newest first");
    assert_eq!(clients.client(A).lowest_unanswered, 3);
}
