<?php
if ($_SERVER['REQUEST_METHOD'] === 'POST') {
    echo mb_strlen(file_get_contents('php://input'));
}
echo 'Pastes';
