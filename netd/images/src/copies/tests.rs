use model::api::ImageFacts;

use super::*;

const IMAGE: &str = "shop";

/// Node 1 is the manager, and node 5 has another architecture.
#[derive(Default)]
struct World {
    copies: Copies,
    now: Duration,
    holders: BTreeSet<u64>,
    /// Copies from and to these nodes fail.
    broken: BTreeSet<u64>,
    tasks: BTreeSet<u64>,
    transfers: usize,
}

impl World {
    fn run(&mut self, seconds: u64) {
        let member = |id| Member {
            hostname: format!("n{id}"),
            architecture: if id == 5 { "aarch64" } else { "x86_64" }.into(),
            is_manager: id == 1,
            ..Member::default()
        };
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            let demand = Demand {
                nodes: self.tasks.iter().map(|id| NodeId(*id)).collect(),
                service: Some("web".into()),
                version: 1,
                ..Demand::default()
            };
            let members = (1..=5).map(|id| (NodeId(id), member(id))).collect();
            let steps = self.copies.plan(self.now, members, [(IMAGE.into(), demand)].into());
            assert!(steps.iter().filter(|step| matches!(step, Step::Copy { .. })).count() <= 2);
            steps.into_iter().for_each(|step| self.take(step));
        }
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::Ask(node) => {
                let facts = ImageFacts {
                    platform: "linux/amd64".into(),
                    ..ImageFacts::default()
                };
                let pushed = self
                    .holders
                    .get(&node.0)
                    .map(|_| (IMAGE.into(), facts))
                    .into_iter()
                    .collect();
                self.copies.record_answer(
                    node,
                    Ok(NodeImages {
                        has_docker: true,
                        pushed,
                        ..NodeImages::default()
                    }),
                );
            }
            Step::Copy { from, to, .. } => {
                self.transfers += 1;
                let works = self.holders.contains(&from.0) && self.broken.is_disjoint(&[from.0, to.0].into());
                self.holders.extend(works.then_some(to.0));
                self.copies.record_copy(
                    self.now + Duration::from_millis(1),
                    to,
                    works.then_some(()).ok_or("disk full".into()),
                );
            }
        }
    }
}

#[test]
fn copies_go_to_managers_tasks_and_a_second_node_once() {
    for (first, tasks, wanted) in [
        (1, vec![], vec![1, 2]),
        (4, vec![], vec![1, 4]),
        (1, vec![3], vec![1, 3]),
        (4, vec![2, 3, 5], vec![1, 2, 3, 4]),
    ] {
        let mut world = World {
            holders: [first].into(),
            tasks: tasks.into_iter().collect(),
            ..World::default()
        };
        world.run(100);
        assert!(world.holders.iter().eq(&wanted), "{:?}", world.holders);
        assert_eq!(world.transfers, wanted.len() - 1);
        assert!(world.copies.image_status(IMAGE).complete && world.copies.problems().is_empty());
    }
}

#[test]
fn a_prune_is_undone_and_the_loss_of_all_copies_is_told() {
    let mut world = World {
        holders: [1].into(),
        ..World::default()
    };
    world.run(10);
    world.holders.remove(&1);
    world.run(40);
    assert_eq!(world.holders, [1, 2].into());
    world.holders.clear();
    world.run(40);
    assert!(world.copies.problems()[0].to_string().contains("push it again"));
}

#[test]
fn a_broken_node_is_named_retried_slowly_and_blocks_no_other() {
    let mut world = World {
        holders: [1, 2].into(),
        broken: [1, 3].into(),
        tasks: [3, 4].into(),
        ..World::default()
    };
    world.run(600);
    assert_eq!(world.holders, [1, 2, 4].into());
    assert_eq!(
        model::problem::error_lines(&world.copies.problems()),
        ["web: cannot copy the image shop to n3: disk full"]
    );
    assert!(world.transfers <= 12, "{}", world.transfers);
    world.broken.clear();
    world.run(310);
    assert!(world.holders.contains(&3) && world.copies.problems().is_empty());
}
