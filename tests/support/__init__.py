"""Code that several test files share. A test file never imports from another test file."""
