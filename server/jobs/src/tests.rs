//! Runs jobs in virtual time.

use super::*;
use futures::future::{BoxFuture, join_all};
use tokio::time::sleep;

struct Until(Instant);

impl Host for Until {
    fn is_wanted(&self) -> bool {
        Instant::now() < self.0
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'_, ()> {
        Box::pin(sleep(time))
    }
}

/// 20,000 steps of 10 ms, which fail until the given time.
struct Steps(u32, Instant);

impl Task for Steps {
    async fn step(&mut self, job: &Job) -> Result<Step, String> {
        if Instant::now() < self.1 {
            return Err("the disk\nrefuses".into());
        }
        sleep(Duration::from_millis(10)).await;
        self.0 += 1;
        job.count(1, 4096);
        job.set_progress(f64::from(self.0) / 20_000.0);
        Ok(if self.0 == 20_000 { Step::Done } else { Step::More })
    }
}

fn after(seconds: u64) -> Instant {
    Instant::now() + Duration::from_secs(seconds)
}

/// The percentage of the time that each of these jobs works.
async fn shares(budget: &str, kinds: &[JobKind]) -> Vec<u32> {
    let jobs = Jobs::new(Path::new("/"));
    jobs.set_budget(Budget::of(&[("job-budget".to_owned(), budget.to_owned())].into()));
    let run = async |kind: &JobKind| {
        let mut steps = Steps(0, after(0));
        jobs.start(*kind).run(&Until(after(100)), &mut steps).await;
        (steps.0 + 50) / 100
    };
    join_all(kinds.iter().map(run)).await
}

#[tokio::test(start_paused = true)]
async fn jobs_share_the_budget_and_a_heal_goes_first() {
    assert_eq!(shares("100%", &[JobKind::Heal]).await, [100]);
    assert_eq!(shares("100%", &[JobKind::Scrub]).await, [33]);
    assert_eq!(shares("20%", &[JobKind::Scrub, JobKind::Sweep]).await, [10, 10]);
    assert_eq!(shares("20%", &[JobKind::Scrub, JobKind::Heal]).await, [2, 18]);
}

#[tokio::test(start_paused = true)]
async fn the_status_has_a_lasting_failure_and_then_the_rate_and_the_time_left() {
    let jobs = Jobs::new(Path::new("/"));
    let job = jobs.start(JobKind::Sweep);
    let run = tokio::spawn(async move { job.run(&Until(after(1000)), &mut Steps(0, after(40))).await });
    let status_after = async |seconds| {
        sleep(Duration::from_secs(seconds)).await;
        jobs.list().remove(0)
    };
    assert!(!status_after(20).await.failing);
    let status = status_after(19).await;
    assert_eq!((status.failing, status.error.as_deref()), (true, Some("the disk refuses")));
    let (status, asked_at) = (status_after(100).await, Instant::now());
    assert_eq!((status.failing, status.objects_per_second), (false, 100));
    assert!(run.await.unwrap());
    assert!(status.seconds_left.unwrap().abs_diff(asked_at.elapsed().as_secs()) <= 1, "{status:?}");
    assert_eq!(jobs.list(), []);
}

#[test]
fn a_position_is_loaded_only_if_it_is_intact_and_of_the_same_run() {
    let brick = tempfile::tempdir().unwrap();
    std::fs::create_dir(brick.path().join(".brickfs")).unwrap();
    let job = || Jobs::new(brick.path()).start(JobKind::Scrub);
    job().save(7, &42_u8);
    assert_eq!([7, 8].map(|run| job().load::<u8>(run)), [Some(42), None]);
    let mut bytes = std::fs::read(brick.path().join(".brickfs/job-scrub")).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(brick.path().join(".brickfs/job-scrub"), bytes).unwrap();
    assert_eq!(job().load::<u8>(7), None);
}

#[tokio::test(start_paused = true)]
async fn the_long_steps_of_a_slow_disk_keep_to_the_budget() {
    let (jobs, start) = (Jobs::new(Path::new("/")), Instant::now());
    jobs.set_budget(Budget::of(&[("job-budget".to_owned(), "5%".to_owned())].into()));
    let job = jobs.start(JobKind::Sweep);
    sleep(Duration::from_secs(2)).await;
    job.pace(&Until(after(100))).await;
    assert_eq!(start.elapsed().as_secs(), 40);
}
