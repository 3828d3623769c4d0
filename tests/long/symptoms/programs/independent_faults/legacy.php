<?php
error_reporting(E_ALL);
class Page {}
$page = new Page();
$page->title = 'News';
echo $page->title, $_GET['section'];
