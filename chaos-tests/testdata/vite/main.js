// The test replaces VERSION in each file, so that every hash differs between two builds.
import './main.css';

window.version = 'VERSION';
window.loadCart = async () => (await import('./cart.js')).version;
