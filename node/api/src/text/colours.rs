//! The colours that tell nodes apart.

use console::Style;

/// Returns the colour of the node with `index`. All are legible on dark and light backgrounds.
pub fn node_style(index: usize) -> Style {
    const STYLES: [Style; 7] = [
        Style::new().cyan(),
        Style::new().yellow(),
        Style::new().magenta(),
        Style::new().green(),
        Style::new().blue(),
        Style::new().magenta().bright(),
        Style::new().cyan().bright(),
    ];
    STYLES[index % STYLES.len()].clone()
}
