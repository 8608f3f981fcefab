use proptest::prelude::*;

use layouts::model::{Declaration, Initial};

use super::*;

fn layout(shapes: &[&[usize]]) -> Layout {
    let declare = |(i, shape): (usize, &&[usize])| {
        Declaration::new(&format!("p{i}"), shape, Split::Rows, Initial::Zeros)
    };
    Layout::new(shapes.iter().enumerate().map(declare)).expect("distinct names")
}

#[track_caller]
fn check(layout: &Layout, ranks: usize) {
    let cuts = layout.cuts(ranks);
    assert_eq!(cuts.len(), ranks);
    assert_eq!((cuts[0].start, cuts[ranks - 1].end), (0, layout.elements()));
    assert!(cuts.windows(2).all(|pair| pair[0].end == pair[1].start), "{cuts:?}");
    // Every row of every parameter is in exactly one box, in order.
    let mut rows = vec![0; layout.params().len()];
    for slice in cuts.iter().flat_map(|cut| layout.slices(cut)) {
        let param = &layout.params()[slice.param];
        assert_eq!(slice.rows.start, rows[slice.param], "{cuts:?}");
        rows[slice.param] = slice.rows.end;
        assert_eq!(
            slice.elements,
            param.offset + slice.rows.start * param.row_elements()
                ..param.offset + slice.rows.end * param.row_elements()
        );
    }
    for (param, rows) in layout.params().iter().zip(rows) {
        assert_eq!(rows, if param.elements() == 0 { 0 } else { param.rows() });
    }
    // Every block is in exactly one cut, in order.
    let mut next = 0;
    for cut in &cuts {
        let blocks = layout.blocks_of(cut);
        assert_eq!(blocks.start, next);
        next = blocks.end;
        for block in blocks {
            let block = layout.block(block);
            assert!(cut.start <= block.start && block.end <= cut.end && !block.is_empty());
        }
    }
    assert_eq!(next, layout.blocks());
}

#[test]
fn parameters_are_aligned_and_padding_is_nobodys() {
    let layout = layout(&[&[3, 5], &[], &[0, 7], &[17], &[2, 2, 4]]);
    let offsets: Vec<_> = layout.params().iter().map(|p| p.offset).collect();
    assert_eq!(offsets, [0, 16, 32, 32, 64]);
    assert_eq!((layout.elements(), layout.parameter_count(), layout.blocks()), (80, 49, 4));
    check(&layout, 1);
}

#[test]
fn cuts_are_even_up_to_a_block() {
    let layout = layout(&[&[256, 128], &[512, 128], &[128], &[128, 512], &[256, 128]]);
    for ranks in 1..=64 {
        check(&layout, ranks);
        for cut in layout.cuts(ranks) {
            let (length, even) = (cut.len() as i64, (layout.elements() / ranks) as i64);
            assert!((length - even).abs() <= BLOCK_ELEMENTS as i64, "{ranks} ranks: {cut:?}");
        }
    }
    assert_eq!(layout.param("p2").map(|p| p.offset), Some(256 * 128 + 512 * 128));
    assert_eq!(layout.param("p9"), None);
}

/// Every lane has the same places, and together they are every parameter once.
#[test]
fn lanes_divide_every_parameter() {
    let declare =
        |name: &str, shape: &[usize], split| Declaration::new(name, shape, split, Initial::Zeros);
    let all = [
        declare("rows", &[7, 5], Split::Rows),
        declare("columns", &[4, 9], Split::Columns),
        declare("copied", &[7], Split::Copied),
    ];
    let layout = Layout::in_lanes(all.clone(), 3).expect("divisible");
    check(&layout, 5);
    assert_eq!(layout.parameter_count(), 35 + 36 + 7);
    let columns = &layout.lane(1)[1];
    assert_eq!((&columns.shape[..], &columns.origin[..]), (&[4, 3][..], &[0, 3][..]));
    for (index, param) in layout.lane(0).iter().enumerate() {
        let mut places = vec![usize::MAX; param.whole.iter().product()];
        for lane in (0..3).rev() {
            let part = &layout.lane(lane)[index];
            assert_eq!(part.offset, param.offset + lane * layout.lane_elements());
            for (elements, first) in part.runs(0..part.rows()) {
                for (at, element) in elements.enumerate() {
                    places[first + at] = element;
                }
            }
        }
        let whole: Vec<usize> = layout.whole(index).flatten().collect();
        assert_eq!(whole, places, "{}", param.name);
    }
    let uneven = Layout::in_lanes(all, 4);
    assert!(matches!(uneven, Err(Error::Uneven { lanes: 4, .. })), "{uneven:?}");
}

/// Ranks of a tensor-parallel group all-reduce the replicated elements of their shards.
#[test]
fn lanes_with_unequal_rows_are_cut_at_the_same_places() {
    let all =
        [("vocabulary", 7, Split::Rows), ("norm", 2, Split::Copied)].map(|(name, rows, split)| {
            Declaration::new(name, &[rows, BLOCK_ELEMENTS], split, Initial::Zeros)
        });
    let layout = Layout::in_lanes(all, 2).expect("more rows than lanes");
    assert_eq!([0, 1].map(|lane| layout.lane(lane)[0].rows()), [4, 3]);
    let length = layout.lane_elements();
    for ranks in 1..=16 {
        check(&layout, ranks);
        let shifted = |cut: Range<usize>| cut.start + length..cut.end + length;
        let first = Vec::from_iter(layout.cut(&(0..length), ranks).into_iter().map(shifted));
        assert_eq!(layout.cut(&(length..2 * length), ranks), first);
    }
}

#[test]
fn long_rows_stay_whole() {
    check(&layout(&[&[3, 10_000], &[5, 4095], &[7, 4097]]), 4);
}

proptest! {
    #[test]
    fn every_cut_is_made_of_boxes_and_blocks(
        shapes in prop::collection::vec(prop::collection::vec(0usize..90, 0..3), 0..12),
        ranks in 1usize..40,
    ) {
        check(&layout(&shapes.iter().map(Vec::as_slice).collect::<Vec<_>>()), ranks);
    }
}

#[test]
fn models_without_a_layout_are_refused() {
    let declare =
        |name: &str, shape: &[usize]| Declaration::new(name, shape, Split::Copied, Initial::Zeros);
    let twice = Layout::new([declare("w", &[2]), declare("w", &[2])]);
    assert_eq!(twice, Err(Error::Duplicate("w".into())));
    let huge = Layout::new([declare("w", &[usize::MAX, 2])]);
    assert!(matches!(huge, Err(Error::TooLarge { .. })));
    let many = Layout::new([declare("w", &[usize::MAX / 8])]);
    assert!(matches!(many, Err(Error::TooLarge { .. })), "blocks are counted in 32 bits");
    let tied = Declaration { tied: Some("w".into()), ..declare("v", &[2]) };
    let loose = Layout::new([declare("w", &[3]), tied]);
    assert_eq!(loose, Err(Error::Tied { name: "v".into(), to: "w".into() }));
}

#[test]
fn tied_parameters_count_once() {
    let whole = Declaration::new("whole", &[6, 5], Split::Rows, Initial::Zeros);
    let tied = Declaration { name: "tied".into(), tied: Some("whole".into()), ..whole.clone() };
    let layout = Layout::in_lanes([whole, tied], 2).expect("divisible");
    check(&layout, 3);
    assert_eq!((layout.parameter_count(), layout.lane(1)[1].key()), (30, "whole"));
    assert_eq!(layout.ties(1), [(32..47, 48..63)]);
    assert_eq!(layout.whole(1).flatten().count(), 30);
}
