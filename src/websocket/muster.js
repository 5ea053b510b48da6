// The browser module.
