//! Programs that walk a model tree: how often they wait, and how much is fetched in vain.

use super::*;
use brickfs_common::ids::SetId;
use std::cell::Cell;
use std::collections::{HashMap, HashSet, VecDeque};

const ROOT: ObjectRef = ObjectRef { gfid: Gfid([0; 16]), home: SetId(0) };

#[derive(Default)]
struct Tree {
    directories: HashMap<ObjectRef, Vec<Entry>>,
    objects: u128,
    file_bytes: u64,
    cached: HashSet<ObjectRef>,
    /// How often the planner has asked for the entries of a directory.
    listings_read: Cell<usize>,
}

impl Tree {
    /// Gives each directory `files` files, and `widths[depth]` subdirectories.
    fn grow(&mut self, parent: ObjectRef, widths: &[usize], files: usize) {
        let mut entries = Vec::new();
        for index in 0..files + widths.first().unwrap_or(&0) {
            self.objects += 1;
            let object = ObjectRef { gfid: Gfid(self.objects.to_be_bytes()), ..ROOT };
            let kind = if index < files { Kind::File } else { Kind::Directory };
            if kind == Kind::Directory {
                self.grow(object, &widths[1..], files);
            }
            entries.push(Entry { parent, object, kind });
        }
        self.directories.insert(parent, entries);
    }
}

impl CacheView for Tree {
    fn set_count(&self) -> u64 {
        1
    }

    fn is_listed(&self, directory: ObjectRef) -> bool {
        self.cached.contains(&directory)
    }

    fn entries(&self, directory: ObjectRef) -> Vec<Entry> {
        self.listings_read.set(self.listings_read.get() + 1);
        if self.is_listed(directory) { self.directories[&directory].clone() } else { Vec::new() }
    }

    fn leased_size(&self, _: ObjectRef) -> Option<u64> {
        Some(self.file_bytes)
    }

    fn has_data(&self, file: ObjectRef) -> bool {
        self.cached.contains(&file)
    }
}

/// A program that is faster than the network: replies arrive only while it waits for one of its own.
struct Run {
    tree: Tree,
    planner: Planner,
    now: Instant,
    in_flight: VecDeque<Fetch>,
    fetches_fail: bool,
    round_trips: usize,
    fetched: usize,
}

impl Run {
    fn new(widths: &[usize], files: usize, size: u64) -> Run {
        let (mut tree, planner, now) =
            (Tree { file_bytes: size, ..Tree::default() }, Planner::default(), Instant::now());
        tree.grow(ROOT, widths, files);
        Run { tree, planner, now, in_flight: VecDeque::new(), fetches_fail: false, round_trips: 0, fetched: 0 }
    }

    fn access(&mut self, action: Action, object: ObjectRef, parent: Option<ObjectRef>) {
        let is_miss = !self.tree.cached.contains(&object);
        self.in_flight.extend(self.planner.observe(Access { action, object, parent, is_miss }, &self.tree, self.now));
        if is_miss {
            self.tree.cached.extend((action != Action::Lookup).then_some(object));
            self.round_trip();
        }
    }

    fn round_trip(&mut self) {
        self.round_trips += 1;
        let bytes: u64 = self.in_flight.iter().filter_map(|fetch| fetch.size).sum();
        assert!(bytes <= FILE_LIMITS.in_flight + FILE_BYTES_MAX);
        for fetch in std::mem::take(&mut self.in_flight) {
            self.fetched += 1;
            self.tree.cached.extend((!self.fetches_fail).then_some(fetch.object));
            let entries = self.tree.directories.get(&fetch.object).map_or(0, Vec::len);
            self.in_flight.extend(self.planner.finish(fetch, entries, &self.tree, self.now));
        }
    }

    fn settle(&mut self) {
        while !self.in_flight.is_empty() {
            self.round_trip();
        }
    }

    /// A walk that does not list knows the names, and takes them in an order of its own.
    fn walk(&mut self, actions: &[Action], directory: ObjectRef, parent: Option<ObjectRef>) {
        let mut entries = self.tree.directories[&directory].clone();
        if actions.contains(&Action::List) {
            self.access(Action::List, directory, parent);
        } else {
            entries.sort_by_key(|entry| entry.object.gfid.0[15].wrapping_mul(167));
        }
        for entry in entries {
            self.access(Action::Lookup, directory, parent);
            if entry.kind == Kind::Directory {
                self.walk(actions, entry.object, Some(directory));
            } else if actions.contains(&Action::Read) {
                self.access(Action::Read, entry.object, Some(directory));
            }
        }
    }

    fn read_in_root(&mut self, indices: impl Iterator<Item = usize>) {
        self.access(Action::List, ROOT, None);
        for index in indices {
            self.access(Action::Read, self.tree.directories[&ROOT][index].object, Some(ROOT));
            self.settle();
        }
    }
}

#[test]
fn a_cold_walk_waits_less_than_once_for_each_directory() {
    for actions in [&[][..], &[Action::List], &[Action::List, Action::Read]] {
        let mut run = Run::new(&[10, 10], 10, 4_096);
        run.walk(actions, ROOT, None);
        assert!(run.round_trips < run.tree.directories.len(), "{actions:?}: {}", run.round_trips);
        assert!(actions.contains(&Action::Read) || run.fetched <= run.tree.directories.len(), "it fetched data");
    }
}

#[test]
fn directories_with_one_file_each_are_read_ahead() {
    let mut run = Run::new(&[300], 1, 100);
    run.walk(&[Action::List, Action::Read], ROOT, None);
    assert!(run.round_trips < 100, "{}", run.round_trips);
}

#[test]
fn single_operations_fetch_nothing() {
    let mut run = Run::new(&[10], 10, 4_096);
    (1..LOOKUPS_BEFORE_LISTING).for_each(|_| run.access(Action::Lookup, ROOT, None));
    run.read_in_root(0..1);
    assert_eq!(run.fetched, 0);
}

#[test]
fn a_reader_that_stops_leaves_a_limited_amount_unused() {
    let mut run = Run::new(&[], 2_000, FILE_BYTES_MAX);
    run.read_in_root(0..500);
    let unused = (run.fetched as u64 - 500) * FILE_BYTES_MAX;
    assert!((FILE_LIMITS.unused / 2..=FILE_LIMITS.unused).contains(&unused), "{unused}");

    let before = run.fetched;
    run.now += WALK_TIMEOUT;
    run.read_in_root(0..1);
    assert_eq!(run.fetched, before, "the abandoned walk was resumed");
}

#[test]
fn wrong_guesses_and_failures_do_not_widen_the_read_ahead() {
    let size = FILE_LIMITS.per_miss - REQUEST_BYTES;
    let mut backwards = Run::new(&[], 2_000, size);
    backwards.read_in_root((900..1_000).rev());
    let mut failing = Run { fetches_fail: true, ..Run::new(&[], 2_000, size) };
    failing.read_in_root(0..100);
    assert_eq!((backwards.fetched, failing.fetched), (99, 99));
}

#[test]
fn read_ahead_dies_down_when_a_program_goes_on_to_read_only_every_third_file() {
    let mut run = Run::new(&[], 2_000, FILE_LIMITS.per_miss - REQUEST_BYTES);
    run.read_in_root((0..10).chain((10..310).step_by(3)));
    // Each of the 110 reads that misses earns one fetch.
    assert!(run.fetched < 150, "{}", run.fetched);
}

#[test]
fn one_read_does_not_plan_a_whole_tree_of_large_cached_directories() {
    let Run { mut tree, mut planner, now, .. } = Run::new(&[1; 20], STEPS_MAX, 1);
    for (directory, entries) in &mut tree.directories {
        // With its subdirectory first, each directory leads to the next before any file is fetched.
        entries.reverse();
        tree.cached.insert(*directory);
        planner.directory(*directory, now).is_in_walk = true;
    }
    let object = tree.directories[&ROOT].last().unwrap().object;
    planner.observe(Access { action: Action::Read, object, parent: Some(ROOT), is_miss: true }, &tree, now);
    assert_eq!(tree.listings_read.get(), 2, "only the file's own directory and the next one");
}

#[test]
fn a_directory_whose_listing_cannot_be_cached_is_rarely_tried_again() {
    let mut run = Run { fetches_fail: true, ..Run::new(&[], 100, 1) };
    for attempts in 1..=2 {
        run.walk(&[], ROOT, None);
        assert_eq!(run.fetched, attempts);
        run.now += WALK_TIMEOUT;
    }
}

#[test]
fn one_lookup_in_each_of_many_large_directories_lists_few_of_them() {
    let mut run = Run::new(&[200], 1_000, 1);
    run.access(Action::List, ROOT, None);
    let directories = subdirectories(ROOT, &run.tree);
    run.access(Action::List, directories[0].object, Some(ROOT));
    directories.iter().for_each(|entry| run.access(Action::Lookup, entry.object, Some(ROOT)));
    assert!(run.fetched < 40, "{}", run.fetched);
}

#[test]
fn misses_in_a_listed_directory_fetch_it_again_but_ever_more_rarely() {
    let mut run = Run::new(&[], 0, 0);
    let access = |action| Access { action, object: ROOT, parent: None, is_miss: true };
    assert!(run.planner.observe(access(Action::List), &run.tree, run.now).is_empty());
    let mut listed_at = Vec::new();
    for miss in 1..=2_000 {
        run.now += WALK_TIMEOUT / 20;
        let fetches = run.planner.observe(access(Action::Lookup), &run.tree, run.now);
        for fetch in fetches {
            listed_at.extend(fetch.repeats_program.then_some(miss));
            run.planner.finish(fetch, 1, &run.tree, run.now);
        }
    }
    assert_eq!(listed_at, [3, 262, 780, 1_816]);
}
