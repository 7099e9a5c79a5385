export const version = 'VERSION';
