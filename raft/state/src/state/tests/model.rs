use proptest::collection::vec;
use proptest::prelude::*;

use crate::testing::model::{config, run_steps, step};

proptest! {
    #![proptest_config(config(300))]
    #[test]
    fn state_matches_model(steps in vec(step(), 1..40)) {
        run_steps(steps, |state| state);
    }
}
